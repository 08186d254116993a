"""What an application should run after each command, according to the manual."""

from dataclasses import dataclass, field, replace
from typing import Literal

Kind = Literal["deployment", "rollback", "service rollback"]


@dataclass(frozen=True)
class Description:
    """All that a release says about a service, except its size."""

    #: The format in which it was last written from scratch, which decides all other settings.
    origin: str
    #: An argument of its program, which no other description has.
    mark: int
    #: The value of its variable NOTE.
    note: str | None = None
    is_broken: bool = False


@dataclass
class Service:
    description: Description
    #: The number of the release that has given it this description.
    release: int
    count: int = 1
    is_stopped: bool = False
    #: Its earlier descriptions that were healthy, newest first.
    past: list[Description] = field(default_factory=list)
    #: Whether a user's rollback has given it this description.
    has_returned: bool = False
    #: Whether it runs this description because the next one has failed.
    has_fallen_back: bool = False


@dataclass
class Release:
    kind: Kind
    has_succeeded: bool
    #: By job: the description and the size.
    services: dict[str, tuple[Description, int]]
    #: By job: the action, unless it is `unchanged`.
    steps: dict[str, str]


@dataclass
class Application:
    """`shop`, or a lone service."""

    name: str
    is_lone: bool
    services: dict[str, Service] = field(default_factory=dict)
    #: Release 1 comes first.
    releases: list[Release] = field(default_factory=list)
    #: The jobs of the routes, by host.
    hosts: dict[str, str] = field(default_factory=dict)

    @property
    def running(self) -> list[str]:
        return [job for job, service in self.services.items() if not service.is_stopped]

    def successes(self) -> list[int]:
        """Returns the releases to which a rollback can return. A cluster keeps only the latest."""
        numbers = range(max(1, len(self.releases) - 15), len(self.releases) + 1)
        return [number for number in numbers if self.releases[number - 1].has_succeeded]

    def release(self, kind: Kind, wanted: dict[str, Description], is_ordered: bool = False) -> None:
        """Gives some services these descriptions. With `is_ordered`, each waits for the one before it."""
        number = len(self.releases) + 1
        steps: dict[str, str] = {}
        has_failed = False
        for job, description in wanted.items():
            service = self.services.get(job)
            if service is None:
                steps[job], self.services[job] = "start", Service(description, number)
                continue

            # Only a deployment overrules `synod stop`.
            starts = service.is_stopped and kind == "deployment"
            if description == service.description and not starts:
                continue
            steps[job] = "start" if starts else "replace" if service.is_stopped else "update"

            if has_failed and is_ordered:
                continue
            if description.is_broken:
                has_failed = service.has_fallen_back = True
            elif steps[job] == "replace":
                service.description, service.release = description, number
            else:
                is_same = description == service.description
                past = service.past if is_same else [service.description, *service.past]
                has_returned = service.has_returned if is_same else kind != "deployment"
                self.services[job] = Service(description, number, service.count, past=past, has_returned=has_returned)

        services = {job: (wanted.get(job, service.description), service.count) for job, service in self.services.items()}
        self.releases.append(Release(kind, not has_failed, services, steps))

    def roll_back_service(self, job: str, description: Description) -> None:
        if description != self.services[job].description:
            self.release("service rollback", {job: description})

    def roll_back(self, number: int) -> None:
        """Returns all services to a release. One that was scaled since the newest release keeps its size."""
        goal, newest = self.releases[number - 1].services, self.releases[-1].services
        resized = [job for job, service in self.services.items() if goal[job][1] != service.count == newest[job][1]]
        for job in resized:
            self.services[job].count = goal[job][1]

        self.release("rollback", {job: description for job, (description, _) in goal.items()})
        for job in resized:
            self.releases[-1].steps[job] = "replace" if self.services[job].is_stopped else "update"

    def differs_from(self, number: int) -> bool:
        services = self.releases[number - 1].services
        return any(services[job][0] != service.description for job, service in self.services.items())

    def start(self, job: str) -> None:
        """Starts or restarts a service."""
        self.services[job] = replace(self.services[job], is_stopped=False, has_fallen_back=False)
