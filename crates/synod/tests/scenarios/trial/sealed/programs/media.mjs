// An origin for signed URLs, or the cache before it, which asks the origin for its cache key.
import { get, serve } from "./kit.mjs";

const origin = process.env.API_URL;
/** @type {Map<string, import("./kit.mjs").Reply>} */
const cache = new Map();
setInterval(() => cache.clear(), 20_000);

serve(async (path) => {
  if (!origin) return path.includes("sig=") ? { status: 200, body: path } : { status: 403, body: "" };

  const key = process.env.CACHE_KEY === "path" ? path.replace(/\?.*/, "") : path;
  const reply = cache.get(key) ?? (await get(new URL(key, origin)));
  cache.set(key, reply);
  return reply;
});
