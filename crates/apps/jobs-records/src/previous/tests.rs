use super::*;
use crate::releases::Intent;
use crate::state::records::encode;
use crate::{Grant, NodeOffer, StopReason, TaskRecord};

/// The bytes that 0.5 stores for a service with an upload, a user and a constraint of its own.
const UPLOADED: &str = concat!(
    r#"{"name":"web","command":["./serve"],"env":{"MODE":"a","SYNOD_UPLOAD":"#,
    r#""{\"digest\":null,\"fingerprint\":\"f\",\"size\":3}"},"count":1,"together":false,"#,
    r#""cores_milli":100,"memory":5,"priority":50,"queue":"default","reruns":10,"constraints":["#,
    r#"{"attribute":"synod.upload","is":true,"value":"1"},"#,
    r#"{"attribute":"disk","is":true,"value":"ssd"},"#,
    r#"{"attribute":"synod.services","is":true,"value":"1"},"#,
    r#"{"attribute":"synod.volumes","is":true,"value":"1"}],"stays":true,"user":"www"}"#,
);

const ATTACHED: &str = concat!(
    r#"{"name":"run","command":["sh"],"count":1,"together":false,"cores_milli":100,"memory":5,"#,
    r#""priority":50,"queue":"default","reruns":0,"#,
    r#""constraints":[{"attribute":"synod.attach","is":true,"value":"1"}]}"#,
);

fn read<T: DeserializeOwned>(json: impl AsRef<[u8]>) -> T {
    serde_json::from_slice(json.as_ref()).unwrap()
}

fn attributes_of(constraints: &[JobConstraint]) -> Vec<&str> {
    constraints.iter().map(|constraint| constraint.attribute.as_str()).collect()
}

/// Returns the current form of a record, which must mean the same, and convert back without a loss.
fn converted<T: DeserializeOwned + PartialEq + std::fmt::Debug>(key: &str, old: &str) -> Value {
    let new = to_current(key.as_bytes(), old.as_bytes()).unwrap();
    assert_eq!(read::<T>(&new), read::<T>(old));
    assert_eq!(to_current(key.as_bytes(), &new), None);

    let sent = to_previous(key.as_bytes(), &new).unwrap();
    assert_eq!(read::<Value>(sent), read::<Value>(old));
    read(new)
}

#[test]
fn spec_is_read_into_types_and_sent_as_the_same_bytes() {
    let web: Job = read(UPLOADED);
    assert_eq!(web.upload.as_ref().map(|content| content.size), Some(3));
    assert_eq!(Vec::from_iter(web.env.keys()), ["MODE"]);
    assert_eq!(attributes_of(&web.constraints), ["disk"]);
    assert_eq!(encode(&web), UPLOADED);

    let run: Job = read(ATTACHED);
    assert!(run.is_attached && run.constraints.is_empty());
    assert_eq!(encode(&run), ATTACHED);
}

#[test]
fn capabilities_of_a_container_keep_their_order() {
    let mut job = Job { restart_limit: Some(1), user: Some("www".into()), ..Job::service("web") };
    job.image = Some(crate::PinnedImage { name: "nginx".into(), digest: None });
    job.isolation.get_or_insert_default().proxy_protocol.push(80);
    job.pin_to("n1");
    let job = job.to_stored();

    let (images, isolation) = (IMAGES_ATTRIBUTE.0, ISOLATION_ATTRIBUTE.0);
    assert_eq!(
        attributes_of(&with_capabilities(&job)),
        [PROXY_PROTOCOL, "node", SERVICES, images, VOLUMES, HOST, isolation]
    );
    assert_eq!(read::<Job>(encode(&job)), job);
}

#[test]
fn stored_spec_has_no_marks_and_keeps_unknown_fields() {
    let old = format!(r#"{{"job":{UPLOADED},"submitted_ms":1,"written":7,"unknown":1}}"#);
    let new = converted::<JobRecord>(&keys::job("web"), &old);
    assert_eq!(new["job"]["upload"]["fingerprint"], "f");
    assert_eq!(new["job"]["env"], json!({ "MODE": "a" }));
    assert!(!new.to_string().contains("synod."), "{new}");

    let new = converted::<Job>("synod/release/shop/spec/1f", ATTACHED);
    assert_eq!((&new["attached"], &new["constraints"]), (&json!(true), &Value::Null));
}

#[test]
fn spec_is_read_under_each_name_and_stored_under_one() {
    for name in SPEC_NAMES {
        let old = format!(r#"{{"{name}":{UPLOADED},"submitted_ms":1}}"#);
        assert_eq!(read::<JobRecord>(&old).job, read::<Job>(UPLOADED));

        let new: Value = read(to_current(keys::job("web").as_bytes(), old.as_bytes()).unwrap());
        assert_eq!((&new["job"]["name"], &new[name]), (&json!("web"), &Value::Null));
    }
}

#[test]
fn each_pseudo_job_becomes_a_preemptor() {
    for (name, preemptor, kind) in [
        ("~drain", Preemptor::Drain, "drain"),
        ("~shutdown", Preemptor::Shutdown, "shutdown"),
        ("~restart", Preemptor::Restart, "restart"),
        ("~hang", Preemptor::Hang, "hang"),
        ("~leak", Preemptor::Leak, "leak"),
        ("a change of its volume", Preemptor::VolumeChange, "volume_change"),
        ("web, version 2", Preemptor::Update { job: "web".into(), version: 2 }, "update"),
        ("drain", Preemptor::Job { name: "drain".into() }, "job"),
    ] {
        let old = format!(
            r#"{{"cores_milli":1,"memory":5,"queue":"q","priority":50,"since_ms":7,"ends_ms":null,"leave":{{"why":"preempted","by":"{name}"}}}}"#
        );
        let grant: Grant = read(&old);
        assert_eq!(encode(&grant), old);
        assert_eq!(grant.stop_reason, Some(StopReason::Preempted { preemptor }));

        let new = converted::<Grant>(&keys::grant("n1", "web", 0), &old);
        assert_eq!(new["leave"]["by"]["kind"], kind);
    }
}

#[test]
fn kill_is_told_from_a_failed_check() {
    let old = concat!(
        r#"{"state":{"state":"waiting"},"before":["#,
        r#"{"node":"n1","end":{"why":"unhealthy","error":"killed: full","is_own_limit":true},"#,
        r#""at_ms":1,"token":2},"#,
        r#"{"node":"n1","end":{"why":"unhealthy","error":"refused"},"at_ms":3,"token":4}],"lost":0}"#,
    );
    let task: TaskRecord = read(old);
    assert_eq!(task.attempts[0].end, RunEnd::Killed { reason: "full".into(), is_own_limit: true });
    assert_eq!(task.attempts[1].end, RunEnd::Unhealthy { error: "refused".into() });
    assert_eq!(encode(&task), old);

    let new = converted::<TaskRecord>(&keys::task("web", 0), old);
    let kill = json!({ "why": "killed", "reason": "full", "is_own_limit": true });
    assert_eq!(new["before"][0]["end"], kill);
}

#[test]
fn missing_data_is_told_from_other_failed_starts() {
    let old = concat!(
        r#"{"state":{"state":"waiting"},"before":[{"node":"n1","end":{"why":"not_started","error":"#,
        r#""volume db/2: /v/db: its data is missing, and the instance will not start with an empty "#,
        r#"volume. Put the directory back, or load its dump with `synod backup recover --volumes`"},"#,
        r#""at_ms":1,"token":2},"#,
        r#"{"node":"n1","end":{"why":"not_started","error":"volume db/2: in use"},"at_ms":3,"#,
        r#""token":4}],"lost":0}"#,
    );
    let task: TaskRecord = read(old);
    let missing = RunEnd::DataMissing { volume: ("db".into(), 2), dir: "/v/db".into() };
    assert_eq!(task.attempts[0].end, missing);
    assert!(matches!(task.attempts[1].end, RunEnd::NotStarted { .. }));
    assert_eq!(encode(&task), old);

    let new = converted::<TaskRecord>(&keys::task("db", 2), old);
    assert_eq!(new["before"][0]["end"]["why"], "data_missing");
}

#[test]
fn offer_states_capabilities_that_the_model_does_not_have() {
    let offer =
        NodeOffer { attributes: [("os".into(), "linux".into())].into(), ..Default::default() };
    let sent = json!(offer);

    assert!(CAPABILITIES.iter().all(|name| sent["attributes"][*name] == "1"));
    assert_eq!(read::<NodeOffer>(sent.to_string()), offer);
}

#[test]
fn other_and_damaged_records_are_left_alone() {
    let drained = br#"{"leave":{"why":"preempted","by":"~drain"}}"#;
    assert_eq!(to_current(b"users/key", drained), None);
    assert_eq!(to_current(keys::grant("n1", "web", 0).as_bytes(), &drained[1..]), None);
    assert_eq!(
        to_current(keys::job("web").as_bytes(), br#"{"job":{"name":"a","command":[]}}"#),
        None
    );
}

#[test]
fn rollback_asks_an_old_node_to_keep_the_secrets() {
    let sent = json!(Intent::Rollback { to: Some(3), widen_access: false });
    assert_eq!(sent, json!({ "rollback": { "to": 3, "keep_secrets": true } }));

    let read = |fields: Value| Intent::deserialize(json!({ "rollback": fields })).ok();
    let old = read(json!({ "to": 3, "keep_secrets": false }));
    assert!(matches!(old, Some(Intent::Rollback { to: Some(3), widen_access: false })));
    let wide = read(json!({ "widen_access": true }));
    assert!(matches!(wide, Some(Intent::Rollback { to: None, widen_access: true })));
    assert!(read(json!({ "other": true })).is_none());
}
