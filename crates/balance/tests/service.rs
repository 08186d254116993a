//! A service from outside: who gets requests while instances come, fail and go.

use synod_balance::{
    Balancer, EndpointId, BalancerEvent, Member, BalancerOptions, Outcome, Policy, PickError, PickRequest, Availability, RegistryStatus,
};
use synod_base::Tick;

const NOW: Tick = Tick(1_000);

fn member(name: &str, weight: u32, status: RegistryStatus) -> Member {
    Member { name: name.into(), address: format!("{name}:80"), weight, status }
}

fn service(policy: Policy, members: &[(&str, u32)]) -> Balancer {
    let mut b = Balancer::new(BalancerOptions { policy, ..BalancerOptions::default() }, 7);
    b.set_members(members.iter().map(|(n, w)| member(n, *w, RegistryStatus::Active)).collect(), false, NOW);
    b
}

fn name(b: &Balancer, id: EndpointId) -> String {
    b.endpoints(NOW).find(|e| e.id == id).expect("an endpoint").member.name
}

/// Picks one after the other, each ended before the next.
fn sequence(b: &mut Balancer, count: usize) -> Vec<String> {
    let mut one = || {
        let id = b.pick(NOW, PickRequest::default()).expect("somebody");
        b.release(id);
        name(b, id)
    };
    (0..count).map(|_| one()).collect()
}

fn share(names: &[String], of: &str) -> usize {
    names.iter().filter(|n| *n == of).count()
}

fn fail(b: &mut Balancer, of: &str, times: u32, now: Tick) {
    let id = b.endpoints(now).find(|e| e.member.name == of).expect("an endpoint").id;
    (0..times).for_each(|_| b.record_outcome(id, now, Outcome::Failed(100)));
}

#[test]
fn requests_one_after_the_other_go_in_turn() {
    for policy in [Policy::Least, Policy::RoundRobin, Policy::PeakEwma] {
        let names = sequence(&mut service(policy, &[("a", 1), ("b", 1), ("c", 1)]), 6);
        assert_eq!(names, ["a", "b", "c", "a", "b", "c"], "{policy}");
    }
}

#[test]
fn weights_are_shares() {
    let order = sequence(&mut service(Policy::RoundRobin, &[("a", 5), ("b", 1), ("c", 1)]), 7);
    assert_eq!(order.join(" "), "a a b a c a a");
    let chosen = sequence(&mut service(Policy::Random, &[("a", 3), ("b", 1), ("c", 0)]), 8_000);
    assert!((5_800..6_200).contains(&share(&chosen, "a")), "{}", share(&chosen, "a"));
    assert_eq!(share(&chosen, "c"), 0);
    // Also when nothing is open.
    let order = sequence(&mut service(Policy::Least, &[("a", 3), ("b", 1)]), 8);
    assert_eq!(order.join(" "), "a a b a a a b a");
    // Open requests fill up in proportion.
    let mut b = service(Policy::Least, &[("a", 3), ("b", 1)]);
    let open: Vec<_> = (0..8).map(|_| b.pick(NOW, PickRequest::default()).expect("one")).collect();
    let names: Vec<_> = open.iter().map(|id| name(&b, *id)).collect();
    assert_eq!(share(&names, "a"), 6);
}

#[test]
fn of_many_the_less_loaded_of_two_is_taken() {
    let names: Vec<String> = (0..20).map(|n| format!("i{n:02}")).collect();
    let members: Vec<_> = names.iter().map(|n| (&**n, 1)).collect();
    let mut b = service(Policy::Least, &members);
    (0..2_000).for_each(|_| assert!(b.pick(NOW, PickRequest::default()).is_ok()));
    let most = b.endpoints(NOW).map(|e| e.in_flight).max();
    assert!(most.is_some_and(|m| m <= 104), "{most:?}: by chance alone it would be 120");
}

#[test]
fn the_slow_one_gets_less() {
    let mut b = service(Policy::PeakEwma, &[("a", 1), ("b", 1)]);
    let (mut now, mut slow) = (NOW, 0);
    for _ in 0..100 {
        let id = b.pick(now, PickRequest::default()).expect("one");
        let is_slow = name(&b, id) == "a";
        slow += u32::from(is_slow);
        b.record_outcome(id, now, Outcome::Answered(if is_slow { 30_000 } else { 10_000 }));
        b.release(id);
        now = now.plus(10);
    }
    assert!((1..10).contains(&slow), "{slow}");
}

#[test]
fn a_key_stays_where_it_is_while_there_is_room() {
    let mut b = service(Policy::Hash, &[("a", 1), ("b", 1), ("c", 1), ("d", 1)]);
    let key = PickRequest { key: 4_711, tried: &[] };
    let home = b.pick(NOW, key).expect("one");
    b.release(home);
    assert!((0..20).all(|_| {
        let id = b.pick(NOW, key).expect("one");
        b.release(id);
        id == home
    }));
    // One popular key fills more than its own, but none has more than its share and a quarter.
    (0..100).for_each(|_| assert!(b.pick(NOW, key).is_ok()));
    let most = b.endpoints(NOW).map(|e| e.in_flight).max();
    assert!(most.is_some_and(|m| (25..=32).contains(&m)), "{most:?}");
}

#[test]
fn who_fails_is_left_out_for_a_while() {
    let mut b = service(Policy::Least, &[("a", 1), ("b", 1), ("c", 1)]);
    fail(&mut b, "a", 4, NOW);
    assert_eq!(share(&sequence(&mut b, 6), "a"), 2);
    fail(&mut b, "a", 1, NOW);
    assert_eq!(share(&sequence(&mut b, 6), "a"), 0);
    let ejected = BalancerEvent::Ejected { instance: "a".into(), failures: 5, seconds: 30 };
    assert_eq!(b.take_events(), [ejected]);
    // One of three at most.
    fail(&mut b, "b", 9, NOW);
    assert_eq!(share(&sequence(&mut b, 6), "b"), 3);
    let later = NOW.plus(30_000);
    b.pick(later, PickRequest::default()).expect("one");
    assert_eq!(b.take_events(), [BalancerEvent::Returned { instance: "a".into(), recovered: false }]);
}

#[test]
fn the_last_one_is_never_left_out() {
    let mut b = service(Policy::Least, &[("a", 1)]);
    fail(&mut b, "a", 50, NOW);
    assert_eq!(sequence(&mut b, 1), ["a"]);
    // Nor if the other one is out by the registry's word.
    b.set_members(vec![member("a", 1, RegistryStatus::Active), member("b", 1, RegistryStatus::Out)], false, NOW);
    fail(&mut b, "a", 50, NOW);
    assert_eq!(sequence(&mut b, 1), ["a"]);
    assert!(b.take_events().is_empty());
}

#[test]
fn checks_that_pass_again_end_an_ejection() {
    let mut b = service(Policy::Least, &[("a", 1), ("b", 1)]);
    fail(&mut b, "a", 5, NOW);
    b.take_events();
    b.set_members(vec![member("a", 1, RegistryStatus::Out), member("b", 1, RegistryStatus::Active)], false, NOW);
    assert_eq!(share(&sequence(&mut b, 4), "a"), 0);
    b.set_members(vec![member("a", 1, RegistryStatus::Active), member("b", 1, RegistryStatus::Active)], false, NOW);
    assert_eq!(b.take_events(), [BalancerEvent::Returned { instance: "a".into(), recovered: true }]);
    assert_eq!(share(&sequence(&mut b, 4), "a"), 2);
}

#[test]
fn too_many_suspicions_are_ignored_but_failed_checks_are_not() {
    let mut b = service(Policy::Least, &[("a", 1)]);
    let words = |c| {
        let silent = member("b", 1, RegistryStatus::Silent);
        vec![member("a", 1, RegistryStatus::Active), silent, member("c", 1, c), member("d", 1, RegistryStatus::Out)]
    };
    b.set_members(words(RegistryStatus::Silent), false, NOW);
    assert_eq!(b.take_events(), [BalancerEvent::Panic { usable: 1, all: 3 }]);
    let names = sequence(&mut b, 6);
    assert_eq!(["a", "b", "c", "d"].map(|n| share(&names, n)), [2, 2, 2, 0]);
    // What failed at one of them goes to the one that is not suspected.
    let id = b.endpoints(NOW).find(|e| e.member.name == "b").expect("b").id;
    for _ in 0..4 {
        let second = b.pick(NOW, PickRequest { key: 0, tried: &[id] }).expect("one");
        assert_eq!(name(&b, second), "a");
    }
    b.set_members(words(RegistryStatus::Active), false, NOW);
    assert_eq!(b.take_events(), [BalancerEvent::PanicEnded]);
    assert_eq!(share(&sequence(&mut b, 6), "b"), 0);
}

#[test]
fn of_active_passive_only_the_active_one_whatever_fails() {
    for policy in Policy::ALL {
        let mut b = Balancer::new(BalancerOptions { policy, ..BalancerOptions::default() }, 1);
        let members = |a, b| vec![member("a", 1, a), member("b", 1, b), member("c", 1, RegistryStatus::Out)];
        b.set_members(members(RegistryStatus::Active, RegistryStatus::Out), true, NOW);
        fail(&mut b, "a", 100, NOW);
        assert_eq!(share(&sequence(&mut b, 10), "a"), 10);
        let tried = [b.pick(NOW, PickRequest::default()).expect("a")];
        let again = b.pick(NOW, PickRequest { key: 0, tried: &tried });
        assert_eq!(again, Err(PickError::AllTried));
        assert!(!b.is_deposed(tried[0]));
        b.set_members(members(RegistryStatus::Out, RegistryStatus::Active), true, NOW);
        assert!(b.is_deposed(tried[0]));
        let follower = b.pick(NOW, PickRequest::default()).expect("b");
        b.set_members(Vec::new(), false, NOW);
        assert!(b.is_deposed(follower));
        b.set_members(members(RegistryStatus::Silent, RegistryStatus::Out), true, NOW);
        assert_eq!(b.pick(NOW, PickRequest::default()), Err(PickError::NoneAvailable(3)));
        assert!(b.take_events().is_empty());
    }
}

#[test]
fn a_retry_goes_elsewhere_until_none_is_left() {
    for policy in Policy::ALL {
        let mut b = service(policy, &[("a", 1), ("b", 1), ("c", 1)]);
        let mut tried = Vec::new();
        for _ in 0..3 {
            let id = b.pick(NOW, PickRequest { key: 9, tried: &tried }).expect("another");
            assert!(!tried.contains(&id), "{policy}");
            tried.push(id);
        }
        let more = b.pick(NOW, PickRequest { key: 9, tried: &tried });
        assert_eq!(more, Err(PickError::AllTried));
    }
}

#[test]
fn a_limit_refuses_and_the_gone_are_forgotten() {
    let mut b = Balancer::new(BalancerOptions { open_max: 2, ..BalancerOptions::default() }, 1);
    assert_eq!(b.pick(NOW, PickRequest::default()), Err(PickError::NoneAvailable(0)));
    b.set_members(vec![member("a", 1, RegistryStatus::Active)], false, NOW);
    assert!(b.admit(NOW).is_ok() && b.admit(NOW).is_ok());
    assert_eq!(b.admit(NOW), Err(PickError::Full(2)));
    b.finish();
    assert!(b.admit(NOW).is_ok());
    // Its request ends after it has gone, and another has its name at another address.
    let old = b.pick(NOW, PickRequest::default()).expect("a");
    let moved = Member { address: "elsewhere:80".into(), ..member("a", 1, RegistryStatus::Active) };
    b.set_members(vec![moved], false, NOW);
    b.release(old);
    b.record_outcome(old, NOW, Outcome::Failed(1));
    let new = b.pick(NOW, PickRequest::default()).expect("a");
    assert!(new != old);
    let all: Vec<_> = b.endpoints(NOW).map(|e| (e.in_flight, e.availability)).collect();
    assert_eq!(all, [(1, Availability::Up)]);
}
