"""A site that logs nothing. Its page /buy runs the Python code in the variable WORK, and fails if that does."""

SITE = """
import http.server, os, socket, sqlite3, struct
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        try:
            if self.path == "/buy":
                exec(os.environ["WORK"])
            self.send_response(200)
        except Exception:
            self.send_response(500)
        self.send_header("Content-Length", "0")
        self.end_headers()
    def log_message(self, *args):
        pass
http.server.ThreadingHTTPServer(("", 8000), Page).serve_forever()
"""
