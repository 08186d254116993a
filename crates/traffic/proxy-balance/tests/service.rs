//! Black-box tests of endpoint selection while instances join, fail and leave.

use synod_base::Tick;
use synod_proxy_balance::{
    Availability, Balancer, BalancerEvent, BalancerOptions, EndpointId, Member, Outcome, PickError,
    PickRequest, Policy, RegistryStatus,
};

const NOW: Tick = Tick(1_000);

fn member(name: &str, weight: u32, status: RegistryStatus) -> Member {
    Member { name: name.into(), address: format!("{name}:80"), weight, status }
}

fn service(policy: Policy, members: &[(&str, u32)]) -> Balancer {
    let mut b = Balancer::new(BalancerOptions { policy, ..BalancerOptions::default() }, 7);
    b.set_members(
        members.iter().map(|(n, w)| member(n, *w, RegistryStatus::Active)).collect(),
        false,
        NOW,
    );
    b
}

fn name(b: &Balancer, id: EndpointId) -> String {
    b.endpoints(NOW).find(|e| e.id == id).unwrap().member.name
}

/// Picks endpoints sequentially, releasing each before the next pick.
fn sequence(b: &mut Balancer, count: usize) -> Vec<String> {
    let mut send_request = || {
        let id = b.pick(NOW, PickRequest::default()).unwrap();
        b.release(id);
        name(b, id)
    };
    (0..count).map(|_| send_request()).collect()
}

fn share(names: &[String], name: &str) -> usize {
    names.iter().filter(|n| *n == name).count()
}

fn fail(b: &mut Balancer, name: &str, times: u32, now: Tick) {
    let id = b.endpoints(now).find(|e| e.member.name == name).unwrap().id;
    (0..times).for_each(|_| b.record_outcome(id, now, Outcome::Failed(100)));
}

#[test]
fn sequential_requests_rotate_through_endpoints() {
    for policy in [Policy::Least, Policy::RoundRobin, Policy::PeakEwma] {
        let names = sequence(&mut service(policy, &[("a", 1), ("b", 1), ("c", 1)]), 6);
        assert_eq!(names, ["a", "b", "c", "a", "b", "c"], "{policy}");
    }
}

#[test]
fn traffic_is_proportional_to_weight() {
    let order = sequence(&mut service(Policy::RoundRobin, &[("a", 5), ("b", 1), ("c", 1)]), 7);
    assert_eq!(order.join(" "), "a a b a c a a");
    let chosen = sequence(&mut service(Policy::Random, &[("a", 3), ("b", 1), ("c", 0)]), 8_000);
    assert!((5_800..6_200).contains(&share(&chosen, "a")), "{}", share(&chosen, "a"));
    assert_eq!(share(&chosen, "c"), 0);
    // Weights also apply with no requests in flight.
    let order = sequence(&mut service(Policy::Least, &[("a", 3), ("b", 1)]), 8);
    assert_eq!(order.join(" "), "a a b a a a b a");
    // In-flight requests are proportional to weight.
    let mut b = service(Policy::Least, &[("a", 3), ("b", 1)]);
    let open: Vec<_> = (0..8)
        .map(|_| b.pick(NOW, PickRequest::default()).expect("an instance is picked"))
        .collect();
    let names: Vec<_> = open.iter().map(|id| name(&b, *id)).collect();
    assert_eq!(share(&names, "a"), 6);
}

#[test]
fn large_pool_uses_power_of_two_choices() {
    let names: Vec<String> = (0..20).map(|n| format!("i{n:02}")).collect();
    let members: Vec<_> = names.iter().map(|n| (&**n, 1)).collect();
    let mut b = service(Policy::Least, &members);
    (0..2_000).for_each(|_| assert!(b.pick(NOW, PickRequest::default()).is_ok()));
    let max_in_flight = b.endpoints(NOW).map(|e| e.in_flight).max();
    assert!(
        max_in_flight.is_some_and(|m| m <= 104),
        "{max_in_flight:?}: by chance alone it would be 120"
    );
}

#[test]
fn slow_endpoint_gets_fewer_requests() {
    let mut b = service(Policy::PeakEwma, &[("a", 1), ("b", 1)]);
    let mut now = NOW;
    let mut slow = 0;
    for _ in 0..100 {
        let id = b.pick(now, PickRequest::default()).expect("an instance is picked");
        let is_slow = name(&b, id) == "a";
        slow += u32::from(is_slow);
        b.record_outcome(id, now, Outcome::Answered(if is_slow { 30_000 } else { 10_000 }));
        b.release(id);
        now = now.plus(10);
    }
    assert!((1..10).contains(&slow), "{slow}");
}

#[test]
fn hash_key_is_sticky_until_its_endpoint_is_full() {
    let mut b = service(Policy::Hash, &[("a", 1), ("b", 1), ("c", 1), ("d", 1)]);
    let key = PickRequest { key: 4_711, tried: &[] };
    let preferred = b.pick(NOW, key).expect("an instance is picked");
    b.release(preferred);
    assert!((0..20).all(|_| {
        let id = b.pick(NOW, key).expect("an instance is picked");
        b.release(id);
        id == preferred
    }));
    // A hot key spills over to other endpoints, and none exceeds 1.25 times its share.
    (0..100).for_each(|_| assert!(b.pick(NOW, key).is_ok()));
    let max_in_flight = b.endpoints(NOW).map(|e| e.in_flight).max();
    assert!(max_in_flight.is_some_and(|m| (25..=32).contains(&m)), "{max_in_flight:?}");
}

#[test]
fn failing_endpoint_is_ejected_temporarily() {
    let mut b = service(Policy::Least, &[("a", 1), ("b", 1), ("c", 1)]);
    fail(&mut b, "a", 4, NOW);
    assert_eq!(share(&sequence(&mut b, 6), "a"), 2);
    fail(&mut b, "a", 1, NOW);
    assert_eq!(share(&sequence(&mut b, 6), "a"), 0);
    let ejected = BalancerEvent::Ejected { instance: "a".into(), failures: 5, seconds: 30 };
    assert_eq!(b.take_events(), [ejected]);
    // At most one of three endpoints is ejected.
    fail(&mut b, "b", 9, NOW);
    assert_eq!(share(&sequence(&mut b, 6), "b"), 3);
    let later = NOW.plus(30_000);
    b.pick(later, PickRequest::default()).expect("an instance is picked");
    assert_eq!(
        b.take_events(),
        [BalancerEvent::Returned { instance: "a".into(), recovered: false }]
    );
}

#[test]
fn last_endpoint_is_never_ejected() {
    let mut b = service(Policy::Least, &[("a", 1)]);
    fail(&mut b, "a", 50, NOW);
    assert_eq!(sequence(&mut b, 1), ["a"]);
    // The same holds if the registry marks the other endpoint as down.
    b.set_members(
        vec![member("a", 1, RegistryStatus::Active), member("b", 1, RegistryStatus::Out)],
        false,
        NOW,
    );
    fail(&mut b, "a", 50, NOW);
    assert_eq!(sequence(&mut b, 1), ["a"]);
    assert!(b.take_events().is_empty());
}

#[test]
fn recovered_health_check_ends_an_ejection() {
    let mut b = service(Policy::Least, &[("a", 1), ("b", 1)]);
    fail(&mut b, "a", 5, NOW);
    b.take_events();
    b.set_members(
        vec![member("a", 1, RegistryStatus::Out), member("b", 1, RegistryStatus::Active)],
        false,
        NOW,
    );
    assert_eq!(share(&sequence(&mut b, 4), "a"), 0);
    b.set_members(
        vec![member("a", 1, RegistryStatus::Active), member("b", 1, RegistryStatus::Active)],
        false,
        NOW,
    );
    assert_eq!(
        b.take_events(),
        [BalancerEvent::Returned { instance: "a".into(), recovered: true }]
    );
    assert_eq!(share(&sequence(&mut b, 4), "a"), 2);
}

#[test]
fn panic_mode_ignores_suspicion_but_not_failed_checks() {
    let mut b = service(Policy::Least, &[("a", 1)]);
    let words = |c| {
        let silent_member = member("b", 1, RegistryStatus::Silent);
        vec![
            member("a", 1, RegistryStatus::Active),
            silent_member,
            member("c", 1, c),
            member("d", 1, RegistryStatus::Out),
        ]
    };
    b.set_members(words(RegistryStatus::Silent), false, NOW);
    assert_eq!(b.take_events(), [BalancerEvent::Panic { usable: 1, total: 3 }]);
    let names = sequence(&mut b, 6);
    assert_eq!(["a", "b", "c", "d"].map(|n| share(&names, n)), [2, 2, 2, 0]);
    // A retry after a failure at a suspected endpoint goes to the unsuspected one.
    let id = b.endpoints(NOW).find(|e| e.member.name == "b").unwrap().id;
    for _ in 0..4 {
        let second =
            b.pick(NOW, PickRequest { key: 0, tried: &[id] }).expect("an instance is picked");
        assert_eq!(name(&b, second), "a");
    }
    b.set_members(words(RegistryStatus::Active), false, NOW);
    assert_eq!(b.take_events(), [BalancerEvent::PanicEnded]);
    assert_eq!(share(&sequence(&mut b, 6), "b"), 0);
}

#[test]
fn active_passive_routes_only_to_the_active_instance() {
    for policy in Policy::ALL {
        let mut b = Balancer::new(BalancerOptions { policy, ..BalancerOptions::default() }, 1);
        let members =
            |a, b| vec![member("a", 1, a), member("b", 1, b), member("c", 1, RegistryStatus::Out)];
        b.set_members(members(RegistryStatus::Active, RegistryStatus::Out), true, NOW);
        fail(&mut b, "a", 100, NOW);
        assert_eq!(share(&sequence(&mut b, 10), "a"), 10);
        let tried = [b.pick(NOW, PickRequest::default()).expect("an instance is picked")];
        let retry = b.pick(NOW, PickRequest { key: 0, tried: &tried });
        assert_eq!(retry, Err(PickError::AllTried));
        assert!(!b.is_deposed(tried[0]));
        b.set_members(members(RegistryStatus::Out, RegistryStatus::Active), true, NOW);
        assert!(b.is_deposed(tried[0]));
        let follower = b.pick(NOW, PickRequest::default()).expect("an instance is picked");
        b.set_members(Vec::new(), false, NOW);
        assert!(b.is_deposed(follower));
        b.set_members(members(RegistryStatus::Silent, RegistryStatus::Out), true, NOW);
        assert_eq!(b.pick(NOW, PickRequest::default()), Err(PickError::NoneAvailable(3)));
        assert!(b.take_events().is_empty());
    }
}

#[test]
fn retries_pick_untried_endpoints_until_none_remain() {
    for policy in Policy::ALL {
        let mut b = service(policy, &[("a", 1), ("b", 1), ("c", 1)]);
        let mut tried = Vec::new();
        for _ in 0..3 {
            let id =
                b.pick(NOW, PickRequest { key: 9, tried: &tried }).expect("an instance is picked");
            assert!(!tried.contains(&id), "{policy}");
            tried.push(id);
        }
        let second_retry = b.pick(NOW, PickRequest { key: 9, tried: &tried });
        assert_eq!(second_retry, Err(PickError::AllTried));
    }
}

#[test]
fn request_limit_applies_and_removed_endpoints_are_forgotten() {
    let mut b = Balancer::new(BalancerOptions { open_max: 2, ..BalancerOptions::default() }, 1);
    assert_eq!(b.pick(NOW, PickRequest::default()), Err(PickError::NoneAvailable(0)));
    b.set_members(vec![member("a", 1, RegistryStatus::Active)], false, NOW);
    assert!(b.admit(NOW).is_ok() && b.admit(NOW).is_ok());
    assert_eq!(b.admit(NOW), Err(PickError::Full(2)));
    b.finish();
    assert!(b.admit(NOW).is_ok());
    // The request ends after its endpoint was replaced by one with the same name at another
    // address.
    let old = b.pick(NOW, PickRequest::default()).expect("an instance is picked");
    let moved = Member { address: "elsewhere:80".into(), ..member("a", 1, RegistryStatus::Active) };
    b.set_members(vec![moved], false, NOW);
    b.release(old);
    b.record_outcome(old, NOW, Outcome::Failed(1));
    let new = b.pick(NOW, PickRequest::default()).expect("an instance is picked");
    assert!(new != old);
    let states: Vec<_> = b.endpoints(NOW).map(|e| (e.in_flight, e.availability)).collect();
    assert_eq!(states, [(1, Availability::Up)]);
}
