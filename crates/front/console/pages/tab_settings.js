// @ts-check
// The tab Settings: addresses and their maintenance, variables and secrets.

import { is_running_service, maintenance_button } from "./action_services.js";
import { set_secret_button, set_variable_button, unset_secret_button, unset_variable_button } from "./action_settings.js";
import { address_link, addresses_of, heading, includes, missing, row, rows } from "./application_page.js";
import { abbreviate, make, quiet, section, warn } from "./base.js";
import { short_name } from "./parts.js";

/** @param {import("./application_page.js").Scope} scope */
export function settings_tab(scope) {
  const { state, part, application: { name, parts } } = scope;
  if (!state) return [section("", missing(scope, ""))];
  const addresses = addresses_of(scope).map((one) => row(address_link(one), [`served by ${short_name(name, one.service)}`, one.is_in_maintenance ? warn("in maintenance") : ""]));
  const variables = state.variables.filter(({ job }) => includes(scope, job)).sort((a, b) => Number(!a.names.length) - Number(!b.names.length)).map(({ job, names, values = [] }) => {
    const items = names.map((key, i) => row(make("code", key), [abbreviate(values[i] ?? "")], set_variable_button(name, job, key, values[i]), unset_variable_button(name, job, key)));
    return section("", heading(part ? "Variables" : `Variables of ${short_name(name, job)}`, set_variable_button(name, job)), rows(items, "None are set."));
  });
  const secrets = state.secrets?.map((secret) => {
    const users = secret.used_by.map((job) => short_name(name, job)).join(", ");
    const services = secret.used_by.filter((job) => parts.some((one) => one.job === job && is_running_service(one)));
    return row(make("code", secret.name), [users ? `used by ${users}` : "not in use"], set_secret_button(name, secret.name, services), unset_secret_button(name, secret));
  });
  return [
    section("", heading("Addresses", maintenance_button(state, part?.job)), state.addresses ? rows(addresses, "No route leads here.") : missing(scope, "addresses")),
    section("", heading(part ? `Secrets of ${name}` : "Secrets", set_secret_button(name)), secrets ? rows(secrets, "None are set.") : missing(scope, "secrets")),
    ...variables,
    quiet("The values of secrets are never shown. Variables that look like a password or a key are hidden."),
  ];
}
