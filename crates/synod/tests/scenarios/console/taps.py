"""From the chat to the exception, to a rollback and to the recovery, on a phone that has signed in earlier."""

import html
import re
from urllib.parse import quote

from scenarios.console.stage import EXCEPTION, GIFT_CARD, ORIGIN, OWNER, SHOP, Stage
from scenarios.console.tab import PHONE
from scenarios.harness.base import wait_for
from scenarios.harness.booted import phase

TAPS_MAX = 5


def link_in(messages: list[bytes]) -> str:
    about_web = "".join(text for text in map(bytes.decode, messages) if '"job/shop-web' in text and '"firing"' in text)
    found = re.search(rf"{re.escape(ORIGIN)}/console#incidents/[\w-]+", about_web)
    assert found, messages
    return found[0]


def chat_page(link: str) -> str:
    """Returns a page of another site, as a chat is."""
    page = f'<meta name="viewport" content="width=device-width"><a style="display: block; padding: 1em" href="{html.escape(link)}">Open the incident</a>'
    return f"data:text/html,{quote(page)}"


def taps(stage: Stage) -> None:
    with stage.browser() as tab:
        stage.sign_in(tab, OWNER)
        tab.visit("about:blank")
        earlier = len(stage.chat)
        stage.deploy_bad_release()
        phase("  the bad release is out")
        link = wait_for("the chat's link", lambda: link_in(stage.chat[earlier:]), 180)
        phase(f"  the chat links to {link}")

        tab.visit(chat_page(link))
        tab.tap("a")
        tab.see(".incident-status", "Ongoing")
        assert EXCEPTION in tab.see("pre.trace", "in price_of")["text"], tab.text()
        tab.inspect("incident-ongoing")
        tab.tap(".incident-status button", "Roll back")
        tab.see("dialog[open]", "PRICE_LIST")
        tab.see("dialog[open] code", "synod rollback")
        tab.inspect("incident-rollback", [PHONE])
        assert stage.request(SHOP, GIFT_CARD)[0] == 500
        tab.tap("#do", "Roll back")
        status = tab.see(".incident-status:not([data-state=bad]) [role=status]", "Re", 120)["text"]
        assert "Recovering" in status or "Resolved" in status, tab.text()
        assert [stage.request(SHOP, GIFT_CARD)[0] for _ in range(5)] == [200] * 5
        assert not tab.texts(".incident-status [data-action^=rollback]"), "the page offers the bad release"
        tab.see(".releases .row-name", "rolled back")
        phase(f"  the page says {status!r} after {tab.taps} taps")
        assert tab.taps <= TAPS_MAX
        tab.inspect("incident-recovery")
