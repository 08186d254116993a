use super::request::OPTIONS_DEPTH_MAX;
use super::*;
use serde_json::json;

const ALL: Abilities = Abilities { has_login: true, has_backups: true };

fn queued(kind: Kind, application: &str) -> Active {
    let options = match kind {
        Kind::BackupCreate => Value::Null,
        Kind::VolumeBackups | Kind::VolumeRestore => json!({ "volume": "data" }),
        Kind::VolumeMove => {
            json!({ "volume": "data/0", "node": "b", "health_timeout_s": 1, "old_data": "keep" })
        }
        _ => json!({}),
    };
    let request = OperationRequest {
        id: "0123abcd".into(),
        application: Some(application.to_owned()),
        command: Command::from_wire(kind, options),
        json: false,
        evacuation: None,
    };
    Active { operation: Operation::new(request, None, true, 0), is_claimed: false }
}

/// Takes a node's next step, and returns the position and the state that it leads to.
fn step(active: &mut Vec<Active>, node: &str, now_ms: u64) -> Option<(usize, State)> {
    let (position, operation) = next_step(active, node, ALL, now_ms)?;
    let state = operation.status.state;
    match operation.has_ended() {
        true => drop(active.remove(position)),
        false => active[position] = Active { operation, is_claimed: true },
    }
    Some((position, state))
}

#[test]
fn application_waits_only_for_its_own_operations() {
    let mut active = vec![
        queued(Kind::VolumeRestore, "shop"),
        queued(Kind::VolumeMove, "shop"),
        queued(Kind::VolumeRestore, "blog"),
        queued(Kind::VolumeBackups, "shop"),
    ];
    let begun = ["a", "a", "a", "b", "b"].map(|node| Some(step(&mut active, node, 1)?.0));
    assert_eq!(begun, [Some(0), Some(2), None, Some(3), None]);
    active.remove(0);
    assert_eq!(step(&mut active, "b", 1), Some((0, State::Running)));
}

#[test]
fn interrupted_operation_is_repeated_only_where_that_is_safe() {
    for (kind, attempts) in [(Kind::BackupCreate, ATTEMPTS_MAX), (Kind::BackupRecover, 1)] {
        let mut active = vec![queued(kind, "shop")];
        for _ in 0..attempts {
            assert_eq!(step(&mut active, "a", 1), Some((0, State::Running)));
            assert_eq!(step(&mut active, "b", 2 * WAIT_MAX_MS), None);
            active[0].is_claimed = false;
        }
        assert_eq!(step(&mut active, "b", 1), Some((0, State::Failed)));
    }
}

#[test]
fn stale_or_cancelled_operation_never_begins() {
    let mut active = vec![queued(Kind::VolumeRestore, "shop"); 2];
    assert!(next_step(&active, "a", Abilities { has_backups: false, ..ALL }, 1).is_none());
    active[0].operation.status.is_cancelled = true;
    assert_eq!(step(&mut active, "a", 1), Some((0, State::Cancelled)));
    assert_eq!(step(&mut active, "a", WAIT_MAX_MS + 1), Some((0, State::Failed)));
}

#[test]
fn team_displaces_nobody_else() {
    let [shop, blog] = ["shop", "blog"].map(|name| queued(Kind::BackupCreate, name).operation);
    let full = vec![shop.clone(); ACTIVE_PER_APPLICATION_MAX];
    assert!(shop.check_room(&full).is_err() && blog.check_room(&full).is_ok());
    assert!(Operation { is_confined: false, ..shop.clone() }.check_room(&full).is_ok());
    let ended = [vec![blog], vec![shop.clone(); ENDED_MAX]].concat();
    assert_eq!(surplus(&ended), vec![&shop; ENDED_MAX - ENDED_PER_APPLICATION_MAX]);
}

#[test]
fn output_keeps_its_last_lines_and_their_positions() {
    let mut output = Output::default();
    (0..300).for_each(|number| output.push(Line::Stderr(format!("{number:1000}"))));
    assert!(output.skipped > 0 && output.bytes() <= OUTPUT_BYTES_MAX);
    output.skip_to(299);
    assert_eq!(output.lines, [Line::Stderr(format!("{:1000}", 299))]);
}

#[test]
fn unreadable_record_holds_back_restores_until_it_is_cancelled() {
    let operation = Operation::decode(ACTIVE, format!("{ACTIVE}ff").as_bytes(), b"{");
    assert!(operation.status.error.as_ref().unwrap().contains("operations ff --cancel"));
    let unreadable = Active { operation, is_claimed: false };
    let mut active =
        vec![unreadable, queued(Kind::VolumeRestore, "shop"), queued(Kind::BackupCreate, "shop")];
    assert_eq!(step(&mut active, "a", 1), Some((2, State::Running)));
    assert_eq!(step(&mut active, "a", 1), None);
    active[0].operation.status.is_cancelled = true;
    assert_eq!(step(&mut active, "a", 1), Some((0, State::Cancelled)));
    assert_eq!(step(&mut active, "a", 1), Some((0, State::Running)));
}

#[test]
fn api_takes_only_what_it_understands_and_no_prune() {
    let validate = |kind, options| {
        let command = Command::from_wire(kind, options);
        OperationRequest { command, ..queued(kind, "shop").operation.request }.validate()
    };
    let nested = (0..OPTIONS_DEPTH_MAX).fold(Value::Null, |inner, _| json!([inner]));

    assert_eq!(validate(Kind::BackupCreate, Value::Null), Ok(()));
    for (kind, options, reason) in [
        (Kind::BackupCreate, json!({ "dry_run": true }), "takes no options"),
        (Kind::VolumeRestore, json!({ "volume": nested }), "levels"),
        (Kind::VolumeRestore, json!({ "location": "/etc" }), "does not accept"),
        (Kind::VolumeRestore, json!(["data"]), "does not accept"),
        (Kind::BackupPrune, json!({ "keep": "last=1" }), "only a node's schedule"),
    ] {
        let error = validate(kind, options).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}

/// Returns a running operation that has neither steps nor an identity.
fn record_without_steps(kind: &str, options: &str) -> String {
    format!(
        r#"{{"request":{{"id":"0123abcd","kind":"{kind}","application":"shop","options":{options},"json":false}},
        "user":"ann","is_confined":false,"submitted_ms":5,
        "status":{{"state":"running","node":"a","attempts":1,"updated_ms":6,"is_cancelled":false,"error":null,
        "output":{{"skipped":0,"lines":[{{"stderr":"synod: copying"}}]}}}}}}"#
    )
}

fn unclaimed(record: &str) -> Active {
    let key = format!("{ACTIVE}0123abcd");
    let operation = Operation::decode(ACTIVE, key.as_bytes(), record.as_bytes());
    Active { operation, is_claimed: false }
}

#[test]
fn records_without_steps_keep_their_form_and_their_fate() {
    let relocation = r#"{"volume":"data/0","node":"b","health_timeout_s":300,"old_data":"delete"}"#;
    let restore = r#"{"volume":"data","selection":{"backup":"B","cluster":null},"kind":"dump",
        "replace":true,"replica":null,"seen_ms":3,"time":null,"dry_run":false}"#;
    let recover_node = r#"{"node":"c","selection":{"backup":null,"cluster":null},
        "accept_loss_since":2,"start_empty":["cache/0"],"dry_run":false}"#;
    let recover = r#"{"selection":{"backup":null,"cluster":null},"prefix":null,"cell":null,
        "bucket":"photos","into":null,"application":null,"service":null,"volumes":false,
        "replace":true,"dry_run":false,"yes":false,"approval":{"remote":"B"}}"#;

    for (kind, options, title, fate) in [
        ("backup_create", "null", "backup create", State::Running),
        ("volume_backups", r#"{"volume":"data"}"#, "volume backups data", State::Running),
        ("volume_move", relocation, "volume move data/0 b", State::Running),
        ("volume_restore", restore, "volume restore data", State::Running),
        ("volume_recover", recover_node, "volume recover c", State::Failed),
        ("backup_recover", recover, "backup recover photos", State::Failed),
    ] {
        let record = record_without_steps(kind, options);
        let entry = unclaimed(&record);
        assert_eq!(entry.operation.request.title(), title);
        assert_eq!(json!(entry.operation), serde_json::from_str::<Value>(&record).unwrap());

        let (_, next) = next_step(&[entry], "b", ALL, 7).unwrap();
        assert_eq!(next.status.state, fate, "{title}");
        assert_eq!(next.status.steps.has_gap, fate == State::Running, "{title}");
    }
}

#[test]
fn unknown_options_are_left_to_a_newer_member_and_hold_back_no_other_application() {
    let record = record_without_steps("volume_restore", r#"{"volume":"data","gently":true}"#);
    let mut active = vec![unclaimed(&record), queued(Kind::VolumeRestore, "blog")];

    assert_eq!(json!(active[0].operation), serde_json::from_str::<Value>(&record).unwrap());
    assert_eq!(step(&mut active, "b", 7), Some((1, State::Running)));
    assert_eq!(step(&mut active, "b", 7), None);
    assert_eq!(step(&mut active, "b", 2 * WAIT_MAX_MS), Some((0, State::Failed)));
}

#[test]
fn recovery_resumes_from_its_stored_steps() {
    let mut active = vec![queued(Kind::BackupRecover, "shop")];
    step(&mut active, "a", 1);
    let first = &mut active[0].operation;
    first.record(Report::Step(Step::Backup("B".into())));
    first.record(Report::Step(Step::Resumable));
    first.record(Report::Wait(Some(Wait::Health { service: "shop-db".into() })));

    let stored = unclaimed(&json!(first).to_string());
    assert_eq!(stored.operation, *first);

    let (_, second) = next_step(&[stored], "b", ALL, 2).unwrap();
    assert_eq!(second.status.state, State::Running);
    assert_eq!(second.status.steps, first.status.steps);
    assert_eq!(second.status.waiting, None);
}

#[test]
fn waiting_operation_has_a_reason_and_a_way_out() {
    let mut active = vec![queued(Kind::VolumeMove, "shop"), queued(Kind::VolumeRestore, "shop")];
    active[0].operation.request.id = "feedf00d".into();
    assert_eq!(waiting(&active, 0), Some(Wait::Member));

    step(&mut active, "a", 1);
    assert_eq!(waiting(&active, 0), None);
    let behind = Waiting::new(waiting(&active, 1).unwrap(), "0123abcd");
    assert!(behind.way_out.contains("operations feedf00d --cancel"), "{behind}");

    let down = Wait::Node { node: "b".into() };
    active[0].operation.record(Report::Wait(Some(down.clone())));
    assert_eq!(waiting(&active, 0), Some(down));
    active[0].is_claimed = false;
    assert_eq!(waiting(&active, 0), Some(Wait::Member));

    let newer = json!({ "reason": "tide", "level": 2, "message": "waiting", "way_out": "swim" });
    assert_eq!(serde_json::from_value::<Waiting>(newer).unwrap().to_string(), "waiting: swim");
}

#[test]
fn scheduled_operation_has_a_time_limit_and_ends_with_its_claim() {
    let operation = Operation::scheduled("0123abcd".into(), Command::BackupVerify, "a", 1);
    let day_ms = 86_400_000;
    assert!(!operation.active_key().starts_with(ACTIVE), "moves and restores would wait for it");
    assert!(operation.check_time(day_ms / 2).is_ok() && operation.check_time(day_ms).is_err());
    assert!(queued(Kind::VolumeRestore, "shop").operation.check_time(day_ms).is_ok());

    let mut active = vec![Active { operation, is_claimed: true }];
    assert_eq!(step(&mut active, "b", 2), None);
    active[0].is_claimed = false;
    assert_eq!(step(&mut active, "b", 2), Some((0, State::Failed)));
}

#[test]
fn team_is_told_which_advice_needs_an_administrator() {
    let adopt = synod_advice::volume_adopt_replacing("a", "data/0", "1");
    let orphan = synod_advice::volume_remove_orphan("data/0", "1");
    let own = synod_advice::volume_remove("data");
    let message = format!("{adopt}, {own} or {orphan}");
    let mark = "(ask an administrator)";
    let team = queued(Kind::VolumeRestore, "shop").operation;
    assert_eq!(team.for_user(&message), format!("{adopt} {mark}, {own} or {orphan} {mark}"));
    assert_eq!(Operation { is_confined: false, ..team }.for_user(&message), message);
}
