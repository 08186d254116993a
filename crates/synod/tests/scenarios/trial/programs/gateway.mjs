// Passes requests on to an API.
import { get, serve } from "./kit.mjs";

serve((path) => get(new URL(path, process.env.API_URL)));
