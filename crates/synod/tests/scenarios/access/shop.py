"""An application with a public site, and one that admits nobody who visits it."""

import json

from scenarios.access.probes import PRIVATE_TEXT, PUBLIC_TEXT, SITE

#: Prints the variables of a request.
CGI = r"#!/bin/busybox sh\necho Content-Type: text/plain; echo; /bin/busybox env\n"


def web_server(text: str, **settings: object) -> dict[str, object]:
    files = f"busybox mkdir -p /www/cgi-bin; echo {text} >/www/index.html; printf '{CGI}' >/www/cgi-bin/env"
    script = f"{files}; busybox chmod +x /www/cgi-bin/env; exec busybox httpd -f -p 80 -h /www"
    return {"image": "box:1", "pull_policy": "never", "stop_signal": "SIGKILL", "command": ["/bin/busybox", "sh", "-c", script]} | settings


def project(**others: dict[str, object]) -> str:
    services = {
        "web": web_server(PUBLIC_TEXT) | {"x-synod": {"port": 80, "hosts": [SITE]}},
        "private": web_server(PRIVATE_TEXT) | {"x-synod": {"port": 80, "hosts": ["private.test"], "allow": ["192.0.2.1"]}},
    }
    return json.dumps({"name": "shop", "services": services | others})
