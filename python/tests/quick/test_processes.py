"""Programs that end, fork, collect garbage or have few file descriptors."""

from __future__ import annotations

import pickle
import subprocess
import sys
import textwrap
import unittest

from ..support import PATIENCE, OnOneNode


class Processes(OnOneNode):
    def prints(self, program: str, expected: str) -> None:
        """Runs a program that has a `client`. It must end, and without a complaint."""
        head = f"import synod\nclient = synod.Client({self.cluster.endpoints})\n"
        command = [sys.executable, "-c", head + textwrap.dedent(program)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE)
        self.assertEqual((done.stdout.strip(), done.stderr, done.returncode), (expected, "", 0))

    def test_a_program_ends_with_a_generator_inside_a_block(self) -> None:
        program = """
            def values():
                with client.lock("generator"), client.watch("generated") as changes:
                    client.put("generated", "1")
                    yield from changes

            unfinished = values()
            print(next(unfinished).value)"""
        self.prints(program, "b'1'")

    def test_a_generator_that_the_clients_thread_collects_gives_its_lock_back(self) -> None:
        program = """
            import gc

            def holding():
                with client.lock("collected", ttl=600):
                    yield

            gc.disable()
            cycle = [holding()]
            cycle.append(cycle)
            next(cycle[0])
            del cycle
            synod._bridge._running_loop().call_soon_threadsafe(gc.collect)
            with client.lock("collected"):
                print("free")"""
        self.prints(program, "free")

    def test_a_forked_child_leaves_its_parents_lock_and_watch_alone(self) -> None:
        program = """
            import os, signal, sys, warnings

            warnings.simplefilter("ignore", DeprecationWarning)
            with client, client.lock("forked") as lock, client.watch("forked key") as changes:
                if os.fork() == 0:
                    signal.alarm(30)
                    client.put("forked key", "child", holder=lock)
                    try:
                        changes.next()
                    except RuntimeError as error:
                        print(lock.held, "parent process" in str(error))
                    sys.exit()
                print(os.wait()[1], lock.held)
                client.put("forked key", "parent", holder=lock)
                print(changes.next(30).value, changes.next(30).value)"""
        self.prints(program, "False True\n0 True\nb'child' b'parent'")

    @unittest.skipIf((3, 12) <= sys.version_info < (3, 12, 3), "no thread can start that late")
    def test_a_thread_goes_on_after_the_main_thread(self) -> None:
        port = self.cluster.endpoints[0].partition(":")[2]
        program = f"""
            import threading

            def work():
                threading.main_thread().join()
                by_name = synod.Client("localhost:{port}")
                by_name.transact(["late"], lambda found: [synod.Put("late", "1")])
                print(by_name.get("late"))

            threading.Thread(target=work).start()"""
        self.prints(program, "b'1'")

    def test_many_calls_at_once_need_few_file_descriptors(self) -> None:
        program = f"""
            import asyncio, resource

            async def main():
                async with synod.aio.Client({self.cluster.endpoints}) as client:
                    puts = (client.put(f"many/{{n}}", "") for n in range(400))
                    print(len(set(await asyncio.gather(*puts))))

            resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
            asyncio.run(main())"""
        self.prints(program, "400")

    def test_a_client_can_be_sent_to_another_process(self) -> None:
        self.client.put("pickled", "1")
        self.assertEqual(pickle.loads(pickle.dumps(self.client)).get("pickled"), b"1")
