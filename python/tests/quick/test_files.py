"""Files, and transactions over cells and over databases."""

from __future__ import annotations

import synod
from synod import Get, Put, api

from ..support import PATIENCE, OnOneNode, beside, some


class Files(OnOneNode):
    def test_a_write_can_ask_for_what_was_read(self) -> None:
        files = self.client.files
        with self.assertRaisesRegex(synod.Refused, "parents=True"):
            files.set("shop/config", "1")
        first = files.set("/shop/config", "1", parents=True, new=True)
        self.assertEqual(some(files.entry("shop/config")).generation, first)
        second = files.set("shop/config", "2", generation=first)
        for write in (
            lambda: files.set("shop/config", "3", generation=first),
            lambda: files.set("shop/config", "3", new=True),
            lambda: files.delete("shop/config", generation=first),
        ):
            self.assertRaises(synod.Conflict, write)
        self.assertEqual((files.get("shop/config"), files.children("/shop/")), (b"2", ["config"]))
        self.assertEqual((files.delete("shop/config"), files.delete("shop/config")), (True, False))
        self.assertRaises(synod.Conflict, files.set, "shop/config", "3", generation=second)
        self.assertIsNone(files.get("shop/config"))

    def test_a_name_does_not_decide_which_error_it_is(self) -> None:
        with self.assertRaisesRegex(synod.Refused, "parents=True"):
            self.client.files.set("etcdserver: no leader/x", "")

    def test_a_watcher_hears_of_a_file_that_ends_with_its_session(self) -> None:
        files, kinds = self.client.files, api.FileEventKind
        files.set("members", "")
        with files.watch("members") as events:
            self.assertEqual(some(events.next(PATIENCE)).kind, kinds.BEGUN)
            with self.client.session("a") as session:
                files.set("members/a", "10.0.0.1:80", session=session.id)
                event = some(events.next(PATIENCE))
                self.assertEqual((event.kind, event.name), (kinds.CHILD_ADDED, "a"))
            self.assertEqual(some(events.next(PATIENCE)).kind, kinds.CHILD_REMOVED)

    def test_transfers_between_cells_keep_the_sum(self) -> None:
        client, keys = self.client, ["left", "cell/right"]
        client.call(api.CellCreateRequest("other", b"cell/"))
        self.assertTrue(client.txn(then=[Put("left", "10"), Put("cell/right", "0")]))

        def move_one(found: synod.Found) -> list[synod.Operation]:
            left, right = (int(some(found[key])) for key in keys)
            self.assertEqual(left + right, 10)
            return [Put("left", str(left - 1)), Put("cell/right", str(right + 1))]

        for mover in [beside(lambda: client.transact(keys, move_one)) for _ in range(4)]:
            mover.result(PATIENCE)
        refused = client.txn([synod.value("left") == "10"], otherwise=[Get("cell/right")])
        self.assertEqual((bool(refused), refused.entries[b"cell/right"].value), (False, b"4"))
        alone = client.call(api.RangeRequest(b"\0", b"\0"), cell="other")
        self.assertEqual([kv.key for kv in alone.kvs], [b"cell/right"])

    def test_a_decision_over_databases_stays_until_each_part_is_done(self) -> None:
        client = self.client

        def keys() -> list[str]:
            return sorted(kv.key.decode().split("/")[-1] for kv in client.entries("outside/"))

        with client.outside() as payment:
            mark = some(client.get("outside/mark")).decode()
            self.assertRegex(payment.part("left"), f"^synod-[0-9a-f]+{mark}-left$")
            payment.part("right")
            self.assertRaises(ValueError, payment.part, "it's")
            self.assertTrue(payment.commit([Put("receipt", "paid")]))
            payment.done("left")
        self.assertEqual((keys(), client.get("receipt")), (["mark", "right"], b"paid"))
        with client.outside() as late:
            client.delete("outside/" + late.part("left").split("-")[1])
            self.assertFalse(late.commit([Put("receipt", "twice")]))
        self.assertEqual((keys(), client.get("receipt")), (["mark", "right"], b"paid"))
