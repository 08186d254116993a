// @ts-check
// Buttons that back an application up, and restore a volume.

import { button, define, follow, progress_button, send } from "./action_dialog.js";
import { duration, format_time, make, size } from "./base.js";

/** @typedef {import("./action_state.js").ApplicationState} ApplicationState */

/** The start of each listed backup, by its ID. @type {Map<string, Date>} */
const times = new Map();

/**
 * Runs an operation that changes nothing, and returns its output.
 * @param {string} action
 * @param {Record<string, string>} params
 */
const output_of = async (action, params) => (await follow((await send(action, params)).follow ?? {})).lines;

/** Lists the backups that have a volume, newest first. @param {Record<string, string>} params */
async function backups_of(params) {
  /** @type {{backup: string, created: string, dump_bytes: number}[]} */
  const copies = (await output_of("list-backups", params)).filter((line) => line.startsWith("{")).map((line) => JSON.parse(line));
  /** @type {Map<string, string>} */
  const options = new Map();
  times.clear();
  for (const { backup, created, dump_bytes } of copies.reverse()) {
    const time = new Date(created);
    times.set(backup, time);
    options.set(backup, `${format_time(time.getTime())} (${duration(Date.now() - time.getTime())} ago, ${size(dump_bytes)})`);
  }
  return [...options];
}

define({
  backup: {
    label: "Back up now",
    question: ({ name }) => `Back up ${name} now?`,
    effect: "Its volumes are copied to the cluster's backups. Programs that write to them may be paused briefly.",
    commands: ({ name }) => [["backup", "create", "--application", name]],
  },
  restore: {
    label: "Restore",
    question: ({ volume }) => `Restore ${volume} from a backup?`,
    effect: "The services that use it are stopped, and start again with the backup's data. The present data is set aside, and only an administrator can bring it back.",
    is_dangerous: true,
    inputs: async (params) => [
      ["backup", "Backup", await backups_of(params)],
      ["confirm", `Type “${params.name}” to confirm`, { required: "", pattern: params.name.replaceAll(".", "\\."), title: params.name }],
    ],
    needs_preview: true,
    async preview(params) {
      const [plan, time] = [await output_of("plan-restore", params), times.get(params["backup"] ?? "")];
      const loss = `These volumes go back to ${time ? format_time(time.getTime()) : "that backup"}. The application loses everything that was written to them since.`;
      return make("div", make("p", make("strong", loss)), make("ul.steps", ...plan.map((line) => make("li", line.replace("becomes an orphan", "is set aside")))));
    },
    commands: ({ volume = "", backup = "" }) => [["volume", "restore", volume, "--backup", backup, "--replace"]],
  },
});

/** @param {ApplicationState} state */
export const backup_button = ({ name, has_backups, volumes }) => (has_backups && name !== "default" && volumes?.length ? button("backup", name, { application: name }) : "");

/**
 * Lists a volume's backups, and restores the one that the user chooses.
 * @param {ApplicationState} state
 * @param {string} volume `NAME/NUMBER`
 */
export const restore_button = ({ name, has_backups }, volume) => (has_backups ? button("restore", name, { application: name, volume }) : "");

/** Shows the output of a backup, a move or a restore. @param {import("./operations.js").Operation} operation */
export const operation_button = ({ request: { id } }) => progress_button(`Operation ${id}`, { operation: id }, ["backup", "operations", id]);
