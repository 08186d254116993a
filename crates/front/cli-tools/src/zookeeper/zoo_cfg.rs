//! Translates ZooKeeper's `zoo.cfg` into a node's settings, and reports how each line was handled.

use std::collections::BTreeMap;
use std::fmt::Write;
use synod_server::settings::Settings;

/// ZooKeeper's default `tickTime`, and the session timeouts in ticks.
const TICK_MS: u64 = 3_000;
const SESSION_TICKS: (u64, u64) = (2, 20);
/// Synod's default peer port. It differs from ZooKeeper's, so both can run at the same time.
const PEER_PORT: u16 = 2380;

/// Notes for the properties that have no Synod setting, by name prefix.
const ADVICE: [(&str, &str); 12] = [
    (
        "dataDir",
        "set data-dir to a new directory, and fill it with `synod keyspace snapshot zookeeper`",
    ),
    ("dataLogDir", "no effect: the journal is in data-dir"),
    ("initLimit", "no effect: there is no time limit for a member to catch up"),
    ("syncLimit", "no effect: see heartbeat-ms and election-ms"),
    ("autopurge.", "no effect: old versions are removed by auto-compaction-s"),
    ("4lw.", "no effect: ruok, isro, srvr, stat, mntr, conf and envi are always served"),
    ("admin.", "no effect: the console is at listen-http-urls"),
    ("metricsProvider.", "no effect: metrics are at /metrics"),
    ("extendedTypesEnabled", "no effect: TTL znodes are always available"),
    ("ssl.", "NOT TRANSLATED: set cluster-file, or cert-file, key-file and trusted-ca-file in PEM"),
    ("sslQuorum", "NOT TRANSLATED: set cluster-file, or the peer certificates"),
    ("quorum.auth", "NOT TRANSLATED: members authenticate with TLS, so set cluster-file"),
];

/// One `NAME=VALUE` line.
struct Property<'a> {
    line: usize,
    name: &'a str,
    value: &'a str,
}

/// A `server.ID=HOST:PORT:PORT[:ROLE][;[ADDRESS:]PORT]` line.
struct Member<'a> {
    host: &'a str,
    is_observer: bool,
    client: Option<&'a str>,
}

fn properties(text: &str) -> Result<Vec<Property<'_>>, String> {
    let mut entries = Vec::new();
    for (line, text) in (1..).zip(text.lines().map(str::trim)) {
        if !text.is_empty() && !text.starts_with(['#', '!']) {
            let (name, value) =
                text.split_once('=').ok_or_else(|| format!("line {line}: expected NAME=VALUE"))?;
            let name = name.trim().trim_start_matches("zookeeper.");
            entries.push(Property { line, name, value: value.trim() });
        }
    }
    Ok(entries)
}

impl<'a> Property<'a> {
    /// Parses a number that may be hexadecimal, as `jute.maxbuffer` often is.
    fn number(&self) -> Result<u64, String> {
        let hex = self.value.strip_prefix("0x").map(|digits| u32::from_str_radix(digits, 16));
        let parsed = hex.unwrap_or_else(|| self.value.parse());
        parsed
            .map(u64::from)
            .map_err(|_| format!("line {}: {} is not a number", self.line, self.name))
    }

    fn member(&self) -> Result<Member<'a>, String> {
        let (peer, client) =
            self.value.split_once(';').map_or((self.value, None), |(p, c)| (p, Some(c.trim())));
        let end =
            if peer.starts_with('[') { peer.find("]:").map(|pos| pos + 1) } else { peer.find(':') };
        let end = end.ok_or_else(|| format!("line {}: expected HOST:PORT:PORT", self.line))?;
        Ok(Member { host: &peer[..end], is_observer: peer.ends_with(":observer"), client })
    }

    /// Returns the setting that this property maps to, or a note if there is none.
    fn outcome(&self) -> &'static str {
        match self.name {
            "clientPort" | "clientPortAddress" | "secureClientPort" | "secureClientPortAddress" => {
                "listen-zookeeper-urls"
            }
            "tickTime" => "determines the default session timeout limits",
            "minSessionTimeout" => "zookeeper-min-session-ms",
            "maxSessionTimeout" => "zookeeper-max-session-ms",
            "jute.maxbuffer" => "zookeeper-max-request-bytes",
            "maxClientCnxns" => {
                "no effect: the closest setting, max-connections-per-address, applies to all APIs"
            }
            "sessionRequireClientSASLAuth" | "enforce.auth.enabled" | "enforce.auth.schemes" => {
                "set zookeeper-require-sasl if clients must authenticate with SASL"
            }
            "dynamicConfigFile" => {
                "NOT TRANSLATED: append the dynamic configuration file to this file"
            }
            _ if self.value.ends_with(".SASLAuthenticationProvider") => {
                "zookeeper-jaas-file: set it to the path of the JAAS file; Kerberos is not supported"
            }
            _ if self.value.ends_with(".X509AuthenticationProvider") => {
                "no effect: client certificates are always used for authentication"
            }
            name if name.starts_with("server.") && self.value.contains(":observer") => {
                "NOT TRANSLATED: add this observer later with `synod admin member add`"
            }
            name if name.starts_with("server.") => "initial-cluster",
            name => {
                let advice = ADVICE.iter().find(|(start, _)| name.starts_with(start));
                advice.map_or("NOT TRANSLATED: Synod has no such setting", |(_, advice)| advice)
            }
        }
    }
}

/// Returns the value of `dataDir`, where ZooKeeper keeps the file `myid`.
pub fn data_dir(text: &str) -> Option<&str> {
    Some(properties(text).ok()?.iter().rfind(|property| property.name == "dataDir")?.value)
}

/// Returns the settings of the server `id` as TOML, preceded by one comment for each property in
/// `text`.
pub fn translate(text: &str, id: Option<&str>) -> Result<String, String> {
    let entries = properties(text)?;
    let mut toml = String::new();
    for property in &entries {
        // Values are left out, because they include passwords.
        let line = property.line;
        let name = property.name.escape_debug();
        let _ = writeln!(toml, "# line {line}, {name}: {}", property.outcome());
    }
    let by_name: BTreeMap<&str, &Property<'_>> =
        entries.iter().map(|entry| (entry.name, entry)).collect();
    for (name, value) in [addresses(&by_name, id)?, limits(&by_name)?].concat() {
        let _ = writeln!(toml, "{name} = {value}");
    }
    Ok(toml)
}

type Properties<'a> = BTreeMap<&'a str, &'a Property<'a>>;
type Translated = Vec<(&'static str, serde_json::Value)>;

fn addresses(properties: &Properties<'_>, id: Option<&str>) -> Result<Translated, String> {
    let mut voters = BTreeMap::new();
    for (name, property) in properties {
        if let Some(id) = name.strip_prefix("server.") {
            voters.insert(id, property.member()?);
        }
    }
    voters.retain(|_, member| !member.is_observer);
    let mut settings: Translated = Vec::new();
    let mut host = "0.0.0.0";
    let mut client = None;
    if !voters.is_empty() {
        let id = id.ok_or("dataDir has no myid file: pass this server's ID with --id")?;
        let own_server = voters
            .get(id)
            .ok_or_else(|| format!("server.{id} not found among the voting servers"))?;
        let url = |member: &Member<'_>| format!("http://{}:{PEER_PORT}", member.host);
        let cluster: Vec<String> =
            voters.iter().map(|(id, m)| format!("n{id}={}", url(m))).collect();
        settings.push(("name", format!("n{id}").into()));
        settings.push(("initial-cluster", cluster.join(",").into()));
        settings.push(("listen-peer-urls", url(own_server).into()));
        (host, client) =
            own_server.client.map_or((host, None), |client| match client.rsplit_once(':') {
                Some((host, port)) => (host, Some(port)),
                None => (host, Some(client)),
            });
    }
    let value = |name: &str| properties.get(name).map(|property| property.value);
    let plaintext = value("clientPort").or(client).map(|port| ("http", "clientPortAddress", port));
    let secure = value("secureClientPort").map(|port| ("https", "secureClientPortAddress", port));
    let url = |(scheme, address, port): (&str, &str, &str)| match value(address).unwrap_or(host) {
        host if host.contains(':') && !host.starts_with('[') => {
            format!("{scheme}://[{host}]:{port}")
        }
        host => format!("{scheme}://{host}:{port}"),
    };
    let urls: Vec<String> = plaintext.into_iter().chain(secure).map(url).collect();
    if urls.is_empty() {
        return Err("the file sets neither clientPort nor secureClientPort".into());
    }
    settings.push(("listen-zookeeper-urls", urls.join(",").into()));
    Ok(settings)
}

fn limits(properties: &Properties<'_>) -> Result<Translated, String> {
    // In ZooKeeper, -1 means the default.
    let number = |name: &str| {
        properties.get(name).filter(|p| p.value != "-1").map(|p| p.number()).transpose()
    };
    let tick = number("tickTime")?.unwrap_or(TICK_MS);
    let min = number("minSessionTimeout")?.unwrap_or(SESSION_TICKS.0 * tick);
    let max = number("maxSessionTimeout")?.unwrap_or(SESSION_TICKS.1 * tick);
    let mut settings: Translated = vec![
        ("zookeeper-min-session-ms", min.max(1_000).into()),
        ("zookeeper-max-session-ms", max.max(1_000).into()),
    ];
    if let Some(bytes) = number("jute.maxbuffer")? {
        settings.push(("zookeeper-max-request-bytes", bytes.into()));
        // A log entry must fit the request and its expanded ACLs, and a segment must fit four
        // entries.
        let entry = bytes + (512 << 10);
        let default = Settings::default();
        if entry > default.max_request_bytes as u64 {
            settings.push(("max-request-bytes", entry.into()));
            settings.push(("segment-bytes", default.segment_bytes.max(4 * entry).into()));
        }
    }
    let contains =
        |name: &str, part: &str| properties.get(name).is_some_and(|p| p.value.contains(part));
    let is_required = contains("sessionRequireClientSASLAuth", "true")
        || contains("enforce.auth.enabled", "true") && contains("enforce.auth.schemes", "sasl");
    if is_required || properties.values().any(|p| p.value.ends_with(".SASLAuthenticationProvider"))
    {
        settings.push(("zookeeper-jaas-file", "/etc/synod/jaas.conf".into()));
        settings.push(("zookeeper-require-sasl", is_required.into()));
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_server::settings::PartialSettings;

    const ENSEMBLE: &str = "# a comment\ntickTime=2000\ndataDir = /var/lib/zookeeper\n\
        maxSessionTimeout=90000\njute.maxbuffer=0xa00000\nsnapCount=5\nssl.keyStore.password=hidden\n\
        authProvider.1=org.apache.zookeeper.server.auth.SASLAuthenticationProvider\n\
        server.1=10.0.0.1:2888:3888;2181\nserver.2=[fd00::2]:2888:3888:participant;10.1.0.2:2182\n\
        server.3=10.0.0.3:2888:3888:observer;2181\n";

    #[test]
    fn an_ensemble_becomes_valid_settings() {
        let text = translate(ENSEMBLE, Some("2")).unwrap();
        let partial: PartialSettings = synod_cli_base::toml_text::parse(&text).unwrap();
        let mut settings = partial.merge_over(PartialSettings::default());
        settings.fill_derived();
        assert_eq!(settings.validate(), Ok(()));
        assert_eq!(settings.initial_cluster, "n1=http://10.0.0.1:2380,n2=http://[fd00::2]:2380");
        assert_eq!(settings.listen_zookeeper_urls, "http://10.1.0.2:2182");
        let timeouts = (settings.zookeeper_min_session_ms, settings.zookeeper_max_session_ms);
        assert_eq!((timeouts, settings.zookeeper_max_request_bytes), ((4_000, 90_000), 10 << 20));
        assert!(text.contains("# line 6, snapCount: NOT TRANSLATED"), "{text}");
        assert!(text.contains("zookeeper-jaas-file = ") && !text.contains("hidden"), "{text}");
        assert_eq!(data_dir(ENSEMBLE), Some("/var/lib/zookeeper"));
    }

    #[test]
    fn mistakes_name_their_line() {
        for (text, id, error) in [
            (ENSEMBLE, None, "--id"),
            (ENSEMBLE, Some("3"), "server.3 not found among the voting servers"),
            ("clientPort=2181\ntickTime=2s", None, "line 2: tickTime"),
            ("\nclientPort", None, "line 2"),
            ("tickTime=1", None, "clientPort"),
        ] {
            assert!(translate(text, id).is_err_and(|e| e.contains(error)), "{error}");
        }
    }
}
