"""Keeps the stage up, to try the console by hand."""

import os
import shlex
import signal
import threading
from pathlib import Path

from scenarios.console.stage import BAD_RELEASE, GRANTS, ORIGIN, OTHER_TEAM, OWNER, ROOT, VIEWER, Stage

DEBUGGING_PORT = 9222


def write_script(name: str, line: str) -> None:
    Path(name).write_text(f"#!/bin/sh\n{line}\n")
    Path(name).chmod(0o700)


def hold(stage: Stage) -> None:
    work, stop = Path.cwd(), threading.Event()
    # This process does not know which ID it has outside, but its namespace has the same number there.
    first = f"$(lsns --noheadings --type pid --output NS,PID | awk '$1 == {os.stat('/proc/self/ns/pid').st_ino} {{ print $2 }}')"
    write_script("enter", f'exec nsenter --target "{first}" --net --mount --pid env -C "$PWD" "$@"')
    write_script("stop", f"touch {work}/stopped")
    for user in (*GRANTS, ROOT):
        command = stage.machine.command(f'{stage.login(user)} && exec "$@"')
        write_script(f"as-{user}", f'exec {work}/enter {shlex.join(command)} sh "$@"')
    signal.signal(signal.SIGINT, lambda *_: stop.set())
    with stage.browser(f"--remote-debugging-port={DEBUGGING_PORT}") as tab:
        stage.sign_in(tab, OWNER)
        print(f"""The stage is up. A browser shows {ORIGIN}/console as {OWNER}, who owns the shop.
{VIEWER} may view the shop, and {OTHER_TEAM} owns the blog. The chat's messages are printed here.
  enter its network:   {work}/enter COMMAND...
  reach the browser:   {work}/enter curl --noproxy '*' http://127.0.0.1:{DEBUGGING_PORT}/json
  act as a user:       {work}/as-{OWNER} synod console link   (or as-{VIEWER}, as-{OTHER_TEAM}, as-{ROOT})
  break the shop:      {work}/as-{OWNER} env {BAD_RELEASE}
  end:                 {work}/stop, or Ctrl-C""")
        printed = 0
        while not stop.wait(0.05) and not Path("stopped").exists():
            # Intercepted requests are answered only during a call.
            tab.call("Browser.getVersion")
            for message in stage.chat[printed:]:
                printed += 1
                print("chat:", message.decode())
