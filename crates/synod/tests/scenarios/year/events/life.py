"""Machines that cannot return by themselves."""

from scenarios.harness.ageing import change_address, expire_certificates
from scenarios.harness.base import wait_for
from scenarios.harness.booted import Booted
from scenarios.harness.laptop import wait_for_sshd
from scenarios.year import advice
from scenarios.year.events.machines import choose
from scenarios.year.events.registry import a_machine, event
from scenarios.year.world import World


def bring_back(world: World, machine: Booted) -> None:
    machine.boot_to("basic.target")
    wait_for_sshd(world.cluster.laptop, machine)
    # Only the machine itself knows why it cannot return.
    log = "journalctl -b -n 30 -u synod-container-worker"
    [command] = wait_for("the worker's advice", lambda: advice.commands(machine.run(log)), 60)
    advice.follow(world, f"{command.replace('USER@HOST', f'root@{machine.host_name}')} {world.cluster.consent}")


@event(a_machine, 130)
def expired_certificates(world: World, target: str) -> None:
    machine = choose(world, target)
    machine.shut_down()
    expire_certificates(machine, machine)
    bring_back(world, machine)


@event(a_machine, 130)
def changed_address(world: World, target: str) -> None:
    machine = choose(world, target)
    machine.shut_down()
    change_address(machine, world.cluster.laptop, "nat" in world.cluster.conditions)
    bring_back(world, machine)
