//! A site with about one request in ten seconds, for two hours before a release and one after it.
//!
//! Every run has background errors, heavy-tailed latencies, a shifting rate and mix of pages, outages,
//! slow spells, scanners and password guessers. The release starts cold, on a machine of another speed.

use super::watch::WARM_UP_MS;
use super::{Baseline, Counts, CpuTime, Judgement, Measure, SLOT_MS, Slot, Traffic, Verdict};
use std::collections::BTreeSet;
use std::f64::consts::TAU;
use synod_base::Rng;

const JOB: &str = "shop-web";
const RELEASE_SLOT: u64 = 720;
const END_SLOT: u64 = RELEASE_SLOT + 360;

struct Page {
    name: &'static str,
    weight: f64,
    seconds: f64,
    statements: f64,
}

const PAGES: [Page; 6] = [
    Page { name: "GET /", weight: 35.0, seconds: 0.04, statements: 3.0 },
    Page { name: "GET /products", weight: 25.0, seconds: 0.08, statements: 6.0 },
    Page { name: "GET /search", weight: 15.0, seconds: 0.25, statements: 12.0 },
    Page { name: "GET /cart", weight: 12.0, seconds: 0.03, statements: 2.0 },
    Page { name: "POST /login", weight: 8.0, seconds: 0.12, statements: 8.0 },
    Page { name: "POST /orders", weight: 5.0, seconds: 0.6, statements: 20.0 },
];
const PRODUCTS: usize = 1;
const SEARCH: usize = 2;
const CART: usize = 3;
const LOGIN: usize = 4;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Defect {
    None,
    Refuses(f64),
    Fails(f64),
    PageFails(usize, f64),
    PageIsMissing(usize),
    Slower(f64),
    PageIsSlower(usize, f64),
    MoreStatements(f64),
    StatementsFail(f64),
    LeaksPerMinute(f64),
    ExitsEveryMinutes(u64),
}

const DEFECTS: [Defect; 12] = [
    Defect::Refuses(0.7),
    Defect::Fails(0.1),
    Defect::Fails(0.3),
    Defect::PageFails(CART, 1.0),
    Defect::PageFails(PRODUCTS, 0.5),
    Defect::PageIsMissing(SEARCH),
    Defect::Slower(3.0),
    Defect::PageIsSlower(SEARCH, 5.0),
    Defect::MoreStatements(5.0),
    Defect::StatementsFail(0.1),
    Defect::LeaksPerMinute(10e6),
    Defect::ExitsEveryMinutes(8),
];

struct Dice(Rng);

impl Dice {
    fn uniform(&mut self) -> f64 {
        ((self.0.next_u64() >> 12) as f64 + 0.5) / (1_u64 << 52) as f64
    }

    fn log_normal(&mut self, sigma: f64) -> f64 {
        (sigma * (-2.0 * self.uniform().ln()).sqrt() * (TAU * self.uniform()).cos()).exp()
    }

    fn poisson(&mut self, mean: f64) -> u32 {
        let mut count = 0;
        let mut time = -self.uniform().ln();
        while time < mean {
            count += 1;
            time -= self.uniform().ln();
        }
        count
    }
}

/// Trouble that comes and goes under any release. Times are in slots.
struct Episode {
    interval: f64,
    median_length: f64,
    until: u64,
    strength: f64,
}

impl Episode {
    fn new(interval: f64, median_length: f64) -> Episode {
        Episode { interval, median_length, until: 0, strength: 0.0 }
    }

    fn strength_at(&mut self, now: u64, dice: &mut Dice) -> f64 {
        if dice.uniform() < 1.0 / self.interval {
            self.until = now + (self.median_length * dice.log_normal(1.0)).ceil() as u64;
            self.strength = 0.3 + 0.7 * dice.uniform();
        }
        if now < self.until { self.strength } else { 0.0 }
    }
}

struct Site {
    dice: Dice,
    failure_share: f64,
    refusal_share: f64,
    new_machine: f64,
    outages: Episode,
    slow_spells: Episode,
    scanners: Episode,
    guessers: Episode,
    rate: f64,
    weights: [f64; 6],
    /// By page: the requests towards its admission, and the slot of its last request.
    admissions: [(u32, u64); 6],
    now: u64,
    slot: Slot,
}

impl Site {
    fn new(seed: u64) -> Site {
        let mut dice = Dice(Rng::new(seed));
        Site {
            failure_share: 0.01 * dice.uniform(),
            refusal_share: 0.05 * dice.uniform(),
            new_machine: if dice.uniform() < 0.01 { 2.0 } else { dice.log_normal(0.1) },
            dice,
            outages: Episode::new(720.0, 4.0),
            slow_spells: Episode::new(720.0, 4.0),
            scanners: Episode::new(360.0, 12.0),
            guessers: Episode::new(720.0, 30.0),
            rate: 1.0,
            weights: [0.0; 6],
            admissions: [(0, 0); 6],
            now: 0,
            slot: Slot::default(),
        }
    }

    /// Counts a request as a balancer does, which has series only for the pages in regular use.
    fn answer(&mut self, page: Option<usize>, status: u16, seconds: f64) {
        let count = |counts: &mut Counts| {
            counts.total += 1.0;
            counts.seconds += seconds;
            match status {
                500 => counts.failed += 1.0,
                400 => counts.refused += 1.0,
                _ => {}
            }
        };
        count(&mut self.slot.requests);

        let Some(page) = page else { return };
        let (seen, last) = &mut self.admissions[page];
        if *seen >= 10 && self.now - *last > 60 {
            *seen = 0;
        }
        *last = self.now;

        if *seen >= 10 {
            count(self.slot.pages.entry(PAGES[page].name.into()).or_default());
        } else if status != 400 {
            *seen += 1;
        }
    }

    fn visit(&mut self, defect: Defect, outage: f64, slowness: f64) {
        let mut choice = self.dice.uniform() * self.weights.iter().sum::<f64>();
        let mut page = 0;
        while page + 1 < PAGES.len() && choice >= self.weights[page] {
            choice -= self.weights[page];
            page += 1;
        }

        let mut seconds = PAGES[page].seconds * slowness * self.dice.log_normal(0.6);
        if self.dice.uniform() < 0.05 {
            seconds *= 2.0 / self.dice.uniform();
        }

        let mut failing = self.failure_share + outage;
        let mut refusing = self.refusal_share;
        let mut statements = PAGES[page].statements;
        let sent = self.slot.statements.entry("SELECT ?".into()).or_default();
        match defect {
            Defect::Refuses(share) => refusing += share,
            Defect::Fails(share) => failing += share,
            Defect::PageFails(broken, share) if broken == page => failing += share,
            Defect::PageIsMissing(broken) if broken == page => refusing = 1.0,
            Defect::Slower(factor) => seconds *= factor,
            Defect::PageIsSlower(broken, factor) if broken == page => seconds *= factor,
            Defect::MoreStatements(factor) => statements *= factor,
            Defect::StatementsFail(share) => {
                sent.failed += statements.min(f64::from(self.dice.poisson(share * statements)));
            }
            _ => {}
        }
        sent.total += statements;
        sent.seconds += statements * slowness * 0.002;

        let status = match self.dice.uniform() {
            luck if luck < failing => 500,
            luck if luck < failing + refusing => 400,
            _ => 200,
        };
        self.answer(Some(page), status, seconds);
    }

    fn play(&mut self, now: u64, defect: Defect) -> Slot {
        self.now = now;
        if now.is_multiple_of(180) {
            self.rate = self.dice.log_normal(0.25);
            self.weights = PAGES.map(|page| page.weight * self.dice.log_normal(0.4));
        }

        let outage = self.outages.strength_at(now, &mut self.dice);
        let mut slowness = 1.0 + 8.0 * self.slow_spells.strength_at(now, &mut self.dice);
        let scanning = self.scanners.strength_at(now, &mut self.dice);
        let guessing = self.guessers.strength_at(now, &mut self.dice);
        let age = now.saturating_sub(RELEASE_SLOT);
        if now >= RELEASE_SLOT {
            slowness *= self.new_machine * (1.0 + 4.0 * (-(age as f64) / 9.0).exp());
        }

        for _ in 0..self.dice.poisson(self.rate) {
            self.visit(defect, outage, slowness);
        }
        if scanning > 0.0 {
            for _ in 0..self.dice.poisson(10.0 * scanning) {
                let status = if self.dice.uniform() < 0.05 { 500 } else { 400 };
                self.answer(None, status, 0.005);
            }
        }
        if guessing > 0.0 {
            for _ in 0..self.dice.poisson(3.0 * guessing) {
                self.answer(Some(LOGIN), 400, 0.3);
            }
        }

        self.slot.memory = 150e6 + 100e6 * self.dice.uniform();
        match defect {
            Defect::LeaksPerMinute(bytes) => self.slot.memory += bytes * age as f64 / 6.0,
            Defect::ExitsEveryMinutes(minutes) if age.is_multiple_of(6 * minutes) => {
                self.slot.exits = 1.0;
            }
            _ => {}
        }
        std::mem::take(&mut self.slot)
    }
}

/// Looks every 30 s, as the leader does, and returns the last judgement of the hour.
fn watch(play: &mut dyn FnMut(u64) -> Slot) -> Judgement {
    let mut before = Traffic::default();
    for now in 0..RELEASE_SLOT {
        before.add(JOB, now * SLOT_MS, &play(now));
    }
    let baseline = Baseline::new(&before, &BTreeSet::from([JOB.to_owned()]));

    let mut after = Traffic::default();
    let mut judgement = Judgement::default();
    for now in RELEASE_SLOT..END_SLOT {
        let slot = play(now);
        if now >= RELEASE_SLOT + WARM_UP_MS / SLOT_MS {
            after.add(JOB, now * SLOT_MS, &slot);
        }
        if now % 3 == 2 {
            judgement = baseline.judge(&after);
        }
        if judgement.is_final {
            break;
        }
    }
    judgement
}

fn verdict(seed: u64, defect: Defect) -> Verdict {
    let mut site = Site::new(seed);
    watch(&mut |now| site.play(now, if now < RELEASE_SLOT { Defect::None } else { defect })).verdict
}

/// Plays ten seeds of each defect and 100 unchanged releases, times `scale`.
fn check(first_seed: u64, scale: usize) {
    let mut found = 0;
    for (index, defect) in DEFECTS.into_iter().enumerate() {
        let seeds = (first_seed + 1_000 + 100 * index as u64..).take(10 * scale);
        let worse = seeds.filter(|seed| verdict(*seed, defect) == Verdict::Worse).count();
        println!("{defect:?}: {worse} of {} are worse", 10 * scale);
        assert!(worse >= 6 * scale, "{defect:?}: {worse}");
        found += worse;
    }
    assert!(found >= 9 * scale * DEFECTS.len(), "only {found} are worse");

    let seeds = (first_seed..).take(100 * scale);
    let verdicts = Vec::from_iter(seeds.map(|seed| verdict(seed, Defect::None)));
    let count = |wanted: Verdict| verdicts.iter().filter(|one| **one == wanted).count();
    println!("unchanged: {} of {} are worse", count(Verdict::Worse), verdicts.len());
    assert!(count(Verdict::Worse) <= scale);
    assert!(count(Verdict::NoWorse) >= 95 * scale);
}

#[test]
fn nine_of_ten_bad_releases_are_worse_and_at_most_one_of_a_hundred_unchanged() {
    check(0, 1);
}

#[test]
#[ignore = "ten times as long"]
fn rates_hold_for_many_other_seeds() {
    check(1_000_000, 10);
}

fn requests(total: f64, failed: f64, refused: f64) -> Slot {
    Slot { requests: Counts { total, failed, refused, seconds: 0.0 }, ..Slot::default() }
}

/// Judges a service whose ten requests in each slot all succeeded before the release.
fn after_calm(play: fn(u64) -> Slot) -> Judgement {
    watch(&mut |now: u64| now.checked_sub(RELEASE_SLOT).map_or(requests(10.0, 0.0, 0.0), play))
}

#[test]
fn refusals_count_in_place_of_successes_and_not_on_top_of_them() {
    let limited = after_calm(|_| requests(10.0, 0.0, 7.0));
    assert_eq!(
        limited.regressions[0].to_string(),
        "shop-web: 70 % of requests get a 4xx status (before: 0 %)"
    );

    let scanned = after_calm(|_| requests(19.0, 1.0, 8.0));
    assert_eq!(scanned.verdict, Verdict::NoWorse);
}

#[test]
fn redirects_are_worse_only_if_nothing_else_is_left() {
    let all = after_calm(|_| Slot { redirects: 10.0, ..requests(10.0, 0.0, 0.0) });
    assert_eq!(all.regressions[0].subject.measure, Measure::Redirects);

    let many = after_calm(|_| Slot { redirects: 7.0, ..requests(10.0, 0.0, 0.0) });
    assert_eq!(many.verdict, Verdict::NoWorse);
}

#[test]
fn stack_traces_are_worse_unless_a_scanner_causes_them() {
    let own = after_calm(|age| Slot { has_stack_trace: age % 3 == 1, ..requests(10.0, 0.0, 0.0) });
    assert_eq!(own.regressions[0].subject.measure, Measure::Exceptions);

    let scanned = after_calm(|_| Slot { has_stack_trace: true, ..requests(19.0, 0.0, 9.0) });
    assert_eq!(scanned.verdict, Verdict::NoWorse);
}

#[test]
fn loaded_machine_is_not_blamed_on_the_release() {
    let slower_with = |cpu: CpuTime| {
        let judgement = watch(&mut |now| {
            let seconds = if now < RELEASE_SLOT { 0.5 } else { 8.0 };
            let counts = Counts { total: 10.0, seconds, ..Counts::default() };
            Slot { pages: [("GET /".to_owned(), counts)].into(), cpu, ..requests(10.0, 0.0, 0.0) }
        });
        judgement.verdict
    };

    assert_eq!(slower_with(CpuTime { used: 0.5, waited: 5.0 }), Verdict::TooLittleTraffic);
    assert_eq!(slower_with(CpuTime { used: 5.0, waited: 3.0 }), Verdict::Worse, "it computes");
    assert_eq!(slower_with(CpuTime { used: 0.1, waited: 0.3 }), Verdict::Worse, "it sleeps");
}

#[test]
fn later_outage_is_not_blamed_on_the_release() {
    let judgement = after_calm(|age| requests(10.0, if age > 120 { 10.0 } else { 0.0 }, 0.0));

    assert_eq!(judgement.verdict, Verdict::NoWorse);
}

#[test]
fn few_requests_are_no_good_news() {
    let rare = after_calm(|age| requests(if age % 10 == 1 { 1.0 } else { 0.0 }, 0.0, 0.0));
    assert_eq!(rare.verdict, Verdict::TooLittleTraffic);

    let at_once = after_calm(|age| requests(if age == 50 { 900.0 } else { 0.0 }, 0.0, 0.0));
    assert_eq!(at_once.verdict, Verdict::TooLittleTraffic);
}

#[test]
fn slow_statement_of_a_worker_is_named() {
    let judgement = watch(&mut |now| {
        let seconds = if now < RELEASE_SLOT { 0.002 } else { 0.3 };
        let counts = Counts { total: 1.0, seconds, ..Counts::default() };
        Slot { statements: [("SELECT ?".to_owned(), counts)].into(), ..Slot::default() }
    });

    let subject = &judgement.regressions[0].subject;
    assert_eq!((subject.measure, subject.part.as_str()), (Measure::StatementLatency, "SELECT ?"));
}
