// Evaluates flags. Version 1.1 limits each peer's rate, although the only peer is the balancer.
import { serve, version } from "./kit.mjs";

const PER_WINDOW = 4;
/** @type {Map<string | undefined, number>} */
const counts = new Map();
setInterval(() => counts.clear(), 10_000);

serve((path, request) => {
  const count = (counts.get(request.socket.remoteAddress) ?? 0) + 1;
  counts.set(request.socket.remoteAddress, count);
  if (version > 1 && count > PER_WINDOW) return { status: 429, body: "" };

  return { status: 200, body: JSON.stringify({ path, enabled: true }) };
});
