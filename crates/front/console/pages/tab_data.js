// @ts-check
// The tab Data: volumes, how well each is protected, and the latest backups and restores.

import { backup_button, restore_button } from "./action_backups.js";
import { heading, missing, row, rows } from "./application_page.js";
import { bad, duration, format_time, make, quiet, section, sentence, size, warn } from "./base.js";
import { operations_section } from "./operations.js";
import { short_name } from "./parts.js";
import { label } from "./service_health.js";

/**
 * @typedef {import("./application_page.js").Scope} Scope
 * @typedef {import("./action_state.js").Protection} Protection
 * @typedef {{value: string, note: string, state?: "good" | "warn" | "bad"}} Summary
 */

/** The share of its limit at which a volume is highlighted. */
const VOLUME_HIGH = 0.85;
const NOT_TESTED = "restore not tested";

/** @param {number} ms */
const ago = (ms) => `${duration(Date.now() - ms)} ago`;

/** A volume lists only the jobs that use it now, and its protection the stopped ones too. @param {Scope} scope */
const volumes_of = (scope) => scope.application.volumes.filter(({ name, jobs }) => !scope.part || [...jobs, ...(protection_of(scope, name)?.jobs ?? [])].includes(scope.part.job));

/** @param {Scope} scope */
const is_unsure = ({ part, state }) => part?.state === "stopped" && !state?.volumes;

/** @type {(scope: Scope, name: string) => Protection | undefined} */
const protection_of = ({ state }, name) => state?.volumes?.find((one) => one.name === name);

/**
 * Only a recent backup, of a volume that a trial has restored, counts as good.
 * @param {Protection | undefined} protection
 * @param {number} max_age_s 0 for no limit
 * @returns {Summary}
 */
export function judge(protection, max_age_s = 0) {
  if (!protection || protection.unknown.includes("backup")) return { value: "Unknown", note: "backups cannot be read", state: "warn" };
  const { backup_ms, trial, standby, target, unknown, warnings } = protection;
  if (!backup_ms) return { value: "No backup", note: standby?.is_current ? "only a standby copy" : "nothing to restore from", state: "bad" };
  if (target?.is_lost) return { value: "Backup lost", note: "files are gone from the target", state: "bad" };
  if (target?.is_archive_lost) return { value: "Archive lost", note: "WAL is gone from the target", state: "bad" };
  if (trial?.outcome === "failed") return { value: "Test failed", note: `a restore failed ${ago(trial.at_ms)}`, state: "bad" };
  if (max_age_s && Date.now() - backup_ms > 1000 * max_age_s) return { value: "Old backup", note: ago(backup_ms), state: "warn" };
  if (target?.is_unreadable) return { value: "Unknown", note: "the target cannot be read", state: "warn" };
  const untested = unknown.includes("trial") ? "restore test unknown" : trial?.outcome === "partial" ? "restore partly tested" : NOT_TESTED;
  const doubt = trial?.outcome !== "passed" ? untested : standby && !standby.is_current ? "standby is behind" : warnings.length ? "with a warning" : "";
  return { value: "Backed up", note: `${ago(backup_ms)}, ${doubt || "restore tested"}`, state: doubt ? "warn" : "good" };
}

/** Describes the volume that is protected worst. @param {Scope} scope @returns {Summary} */
export function data_summary(scope) {
  const protections = volumes_of(scope).map(({ name }) => protection_of(scope, name));
  if (protections.length && !scope.state && !scope.why) return { value: "…", note: "" };
  if (!protections.length && is_unsure(scope)) return { value: "Unknown", note: "" };
  const all = protections.sort((a, b) => (a?.backup_ms ?? 0) - (b?.backup_ms ?? 0)).map((one) => judge(one, scope.state?.backup_max_age_s));
  return all.find(({ state }) => state === "bad") ?? all.find(({ state }) => state === "warn") ?? all[0] ?? { value: "No volumes", note: "nothing to back up" };
}

/** Says what the last audit has found. @param {NonNullable<Protection["target"]>} target */
function describe_target({ checked_ms, is_unreadable, is_lost, backups, oldest_ms, moments }) {
  const parts = [
    backups && oldest_ms && !is_lost ? `${backups === 1 ? "1 backup" : `${backups} backups`} of this volume since ${format_time(oldest_ms)}` : "",
    moments ? `any moment from ${format_time(moments[0])} to at least ${format_time(moments[1])}` : "",
  ].filter(Boolean);
  return parts.length && !is_unreadable ? `Can be restored: ${parts.join(", and ")} (read from the target ${ago(checked_ms)})` : "";
}

/** @param {NonNullable<Protection["standby"]>} standby */
function describe_standby({ node, copied_ms, is_current, problem }) {
  const words = [`Standby${node ? ` on ${node}` : ""}`, copied_ms ? `copied ${ago(copied_ms)}` : "no copy yet", problem].filter(Boolean).join(", ");
  return is_current ? words : warn(words);
}

/**
 * @param {Scope} scope
 * @param {import("./parts.js").Volume} volume
 */
function volume_row(scope, { name, node, is_node_up, jobs, bytes, limit }) {
  const protection = protection_of(scope, name);
  const { value, note, state } = judge(protection, scope.state?.backup_max_age_s);
  // A restored volume reports 0 until its next measurement.
  const used = bytes ? `${size(bytes)}${limit ? ` of ${size(limit)}` : ""}` : `${bytes === null ? "Unknown size" : "Empty or not measured yet"}${limit ? ` (limit ${size(limit)})` : ""}`;
  const users = jobs.length ? `, used by ${jobs.map((job) => short_name(scope.application.name, job)).join(", ")}` : ", not in use";
  const notes = [
    scope.state?.volumes ? label(state, `${value}: ${note}`) : "",
    note.endsWith(NOT_TESTED) ? sentence("With scheduled backups, the cluster tests a restore weekly by default. An administrator can test it now with `synod backup trial`.") : "",
    make("span", bytes && limit && bytes >= VOLUME_HIGH * limit ? warn(used) : used, " on machine ", is_node_up ? node : bad(`${node}, which is down`), users),
    protection?.method ? sentence(protection.method) : "",
    protection?.target && protection.backup_ms ? describe_target(protection.target) : "",
    protection?.standby ? describe_standby(protection.standby) : "",
    ...(protection?.warnings ?? []).map(warn),
  ];
  return row(name, notes, scope.state ? restore_button(scope.state, name) : "");
}

/** @param {Scope} scope */
export function data_tab(scope) {
  const [{ state }, volumes] = [scope, volumes_of(scope)];
  if (!volumes.length && is_unsure(scope)) return [section("Volumes", missing(scope, "volumes"))];
  if (!volumes.length) return [section("Volumes", quiet("There are no volumes. Files in a container are lost when it is replaced."))];
  const no_target = state && !state.has_backups ? make("p", warn("This node has no target for backups, so it can neither back up nor restore.")) : "";
  return [
    make("section.volumes", heading("Volumes", state ? backup_button(state) : ""), state?.volumes ? "" : missing(scope, "volumes"), no_target, rows(volumes.map((one) => volume_row(scope, one)))),
    state?.operations ? operations_section(state.operations) : section("Backups, moves and restores", missing(scope, "operations")),
  ];
}
