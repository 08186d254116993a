use super::*;
use serde_json::json;

const ALL: Abilities = Abilities { has_login: true, has_backups: true };

fn queued(kind: Kind, application: &str) -> Active {
    let application = Some(application.to_owned());
    let request = OperationRequest {
        id: "0123abcd".into(),
        kind,
        application,
        options: json!({}),
        json: false,
    };
    let status = Status::default();
    let operation = Operation { request, user: None, is_confined: true, submitted_ms: 0, status };
    Active { operation, is_claimed: false }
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
fn options_can_neither_hide_a_backup_nor_make_a_record_unreadable() {
    let is_valid = |kind, options| {
        OperationRequest { options, ..queued(kind, "shop").operation.request }.validate().is_ok()
    };
    assert!(is_valid(Kind::BackupCreate, Value::Null));
    assert!(!is_valid(Kind::BackupCreate, json!({ "dry_run": true })));
    let nested = (0..OPTIONS_DEPTH_MAX).fold(Value::Null, |inner, _| json!([inner]));
    assert!(!is_valid(Kind::VolumeRestore, json!({ "volume": nested })));
    assert!(is_valid(Kind::VolumeRestore, nested));
}

#[test]
fn team_is_told_which_advice_needs_an_administrator() {
    let adopt = synod_advice::volume_adopt_replacing("a", "data/0", "1");
    let orphan = synod_advice::volume_remove_orphan("data/0", "1");
    let own = synod_advice::volume_remove("data");
    let (message, mark) = (format!("{adopt}, {own} or {orphan}"), "(ask an administrator)");
    let team = queued(Kind::VolumeRestore, "shop").operation;
    assert_eq!(team.for_user(&message), format!("{adopt} {mark}, {own} or {orphan} {mark}"));
    assert_eq!(Operation { is_confined: false, ..team }.for_user(&message), message);
}
