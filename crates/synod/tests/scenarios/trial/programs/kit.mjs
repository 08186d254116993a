// An HTTP server and client for the Node programs.
import http from "node:http";

export const version = Number(process.env.APP_VERSION ?? "1.0");

/** @typedef {{status: number, body: string}} Reply */

/**
 * @param {URL} url
 * @returns {Promise<Reply>}
 */
export function get(url) {
  return new Promise((resolve, reject) => {
    const request = http.get(url, { agent: false }, (response) => {
      let body = "";
      response.on("data", (chunk) => (body += chunk));
      response.on("end", () => resolve({ status: response.statusCode ?? 502, body }));
      response.on("error", reject);
    });
    request.on("error", reject);
  });
}

/** @param {(path: string, request: http.IncomingMessage) => Reply | Promise<Reply>} handle */
export function serve(handle) {
  const server = http.createServer(async (request, response) => {
    let reply = { status: 404, body: "" };
    try {
      if (request.url !== "/" && request.url !== "/metrics") reply = await handle(request.url ?? "/", request);
    } catch (error) {
      console.error(error);
      reply = { status: 500, body: "" };
    }
    response.statusCode = reply.status;
    response.end(reply.body);
  });

  server.keepAliveTimeout = 120_000;
  process.on("SIGTERM", () => process.exit(0));
  server.listen(8000, "0.0.0.0", () => console.log("listening on port 8000"));
}
