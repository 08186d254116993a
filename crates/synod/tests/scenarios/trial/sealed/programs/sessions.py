"""Keeps sessions. Version 1.1 needs a newer Redis client than its image has."""

from scenarios.trial.programs.kit import VERSION, Request, redis, route, serve

if VERSION > (1, 0):
    from redis import UsernamePasswordCredentialProvider  # noqa: F401


@route("POST", "/sessions/{id}")
def touch(request: Request) -> object:
    return redis("SETEX", f"session:{request.id}", 600, "1")


if __name__ == "__main__":
    serve()
