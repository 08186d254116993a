// @ts-check
// Formats values in Grafana's units.

/** @typedef {(value: number, decimals?: number) => string} Formatter */

const SI = ["", "k", "M", "G", "T", "P", "E"];
const IEC = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];
/** Units of time in seconds. @type {Record<string, number>} */
const SECONDS = { ns: 1e-9, µs: 1e-6, ms: 1e-3, s: 1, m: 60, h: 3600, d: 86_400, dtdurations: 1, dtdurationms: 1e-3, dthms: 1, dtdhms: 1, clocks: 1, clockms: 1e-3 };
/** @type {[number, string][]} */
const TIME_STEPS = [[31_536_000, "years"], [86_400, "days"], [3600, "h"], [60, "min"], [1, "s"], [1e-3, "ms"], [1e-6, "µs"], [1e-9, "ns"]];
/** Rates, which are abbreviated like plain counts. @type {Record<string, string>} */
const RATES = { ops: "ops/s", reqps: "req/s", rps: "reads/s", wps: "writes/s", iops: "IO/s", cps: "/s", eps: "events/s", mps: "msg/s", opm: "ops/min", reqpm: "req/min", cpm: "/min", pps: "packets/s" };
/** Units that take SI prefixes. @type {Record<string, string>} */
const PHYSICAL = { hertz: "Hz", rothz: "Hz", watt: "W", volt: "V", amp: "A", joule: "J", watth: "Wh" };
/** Units that are only appended. @type {Record<string, string>} */
const SUFFIXES = { percent: "%", celsius: "°C", fahrenheit: "°F", rotrpm: "rpm", dB: "dB", dBm: "dBm", humidity: "%" };

/** The units that dialogs offer, with their labels. @type {[string, string][]} */
export const COMMON_UNITS = [
  ["short", "number"], ["s", "seconds"], ["ms", "milliseconds"], ["bytes", "bytes"], ["binBps", "bytes per second"],
  ["percentunit", "share of 1"], ["percent", "percent"], ["reqps", "requests per second"],
];

/** @type {Formatter} */
function number(value, decimals) {
  if (decimals !== undefined) return value.toFixed(Math.min(10, Math.max(0, decimals)));
  if (value !== 0 && (Math.abs(value) < 1e-4 || Math.abs(value) >= 1e15)) return value.toExponential(1);
  return String(Math.abs(value) >= 100 ? Math.round(value) : +value.toPrecision(3));
}

/**
 * @param {number} base
 * @param {string[]} prefixes
 * @param {string} suffix
 * @param {number} power the index of the prefix in which values are given
 * @returns {Formatter}
 */
const scaled = (base, prefixes, suffix, power = 0) => (value, decimals) => {
  const plain = value * base ** power;
  const step = Math.min(prefixes.length - 1, Math.floor(Math.log(Math.max(1, Math.abs(plain))) / Math.log(base) + 1e-9));
  return `${number(plain / base ** step, decimals)} ${prefixes[step]}${suffix}`.trimEnd();
};

/** @type {Formatter} */
const count = (value, decimals) => scaled(1000, ["", "K", "M", "B", "T"], "")(value, decimals).replace(" ", "");

/** @type {Formatter} */
function time(seconds, decimals) {
  const [length, name] = TIME_STEPS.find(([step]) => Math.abs(seconds) >= step) ?? [1, "s"];
  return `${number(seconds / length, decimals)} ${name}`;
}

/**
 * Returns the formatter for a size or a data rate, such as `kbytes`, `decbytes`, `binBps` or `Mbits`.
 * @param {string} unit
 */
function data_unit(unit) {
  const power = (prefix = "") => (prefix ? "kmgtp".indexOf(prefix.toLowerCase()) + 1 : 0);
  const size = /^(dec)?([kmgtp])?(bytes|bits)$/.exec(unit);
  if (size) return scaled(size[1] ? 1000 : 1024, size[1] ? SI : IEC, size[3] === "bytes" ? "B" : "b", power(size[2]));
  const rate = /^(bin)?([Bb])ps$/.exec(unit);
  if (rate) return scaled(rate[1] ? 1024 : 1000, rate[1] ? IEC : SI, `${rate[2]}/s`);
  const large = /^([KMGTP])(i)?(Bs|bits)$/.exec(unit);
  return large && scaled(large[2] ? 1024 : 1000, large[2] ? IEC : SI, large[3] === "Bs" ? "B/s" : "b/s", power(large[1]));
}

/**
 * Returns the formatter for a unit. As in Grafana, an unknown unit is a suffix.
 * @param {string} unit
 * @returns {Formatter}
 */
export function formatter(unit) {
  const own = (/** @type {Record<string, any>} */ table) => (Object.hasOwn(table, unit) ? table[unit] : undefined);
  const [seconds, rate, physical] = [own(SECONDS), own(RATES), own(PHYSICAL)];
  if (seconds) return (value, decimals) => time(value * seconds, decimals);
  if (rate) return (value, decimals) => `${count(value, decimals)} ${rate}`;
  if (physical) return scaled(1000, SI, physical);
  if (unit === "short" || unit === "sishort") return count;
  if (["", "none", "string"].includes(unit)) return number;
  if (unit === "locale") return (value) => value.toLocaleString();
  if (unit === "percentunit") return (value, decimals) => `${number(value * 100, decimals)} %`;
  if (unit === "dateTimeFromNow") return (value) => `${time(Math.abs(Date.now() - value) / 1000)} ${value > Date.now() ? "from now" : "ago"}`;
  if (unit.startsWith("dateTime")) return (value) => new Date(value).toLocaleString();
  if (unit.startsWith("bool")) return (value) => ({ bool_yes_no: ["No", "Yes"], bool_on_off: ["Off", "On"] }[unit] ?? ["False", "True"])[value ? 1 : 0] ?? "";
  if (unit.startsWith("prefix:")) return (value, decimals) => unit.slice("prefix:".length) + number(value, decimals);
  const suffix = own(SUFFIXES) ?? unit.replace(/^(suffix|count|si):/, "");
  return data_unit(unit) ?? ((value, decimals) => `${number(value, decimals)} ${suffix}`);
}

/** Returns whether a unit's round numbers are powers of 1024. @param {string} unit */
export const is_binary = (unit) => /^([kmgtp]?(bytes|bits)|bin[Bb]ps|[KMGTP]i(Bs|bits))$/.test(unit);
