//! Gives random events and queries to the members and to a naive model, and kills members at each
//! step of sealing, merging and uploading.

use crate::cluster::{MEMBERS, Members, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;
use synod_base::Rng;
use synod_events::{Block, Direction, Gap, Page, Request, Row, nanos, quote};
use synod_kv_coordination::Principal;

const SEEDS: u64 = 2;
const STEPS: usize = 120;
const SERVICES: [(&str, &str); 4] =
    [("shop", "web"), ("shop", "db"), ("blog", "site"), ("blog", "cron")];
const WORDS: [&str; 6] = ["paid", "余额不足", "مرحبا", "оплачен", "🙂", "ไม่พอ"];
const CUSTOMERS: [&str; 4] = ["ann", "张三", "علي", "bob"];
const SPAN_MS: u64 = 3_000_000;

#[derive(Clone)]
struct Fact {
    id: u64,
    service: usize,
    time_ms: u64,
    word: &'static str,
    customer: &'static str,
    weight: u32,
    member: usize,
    /// Whether the object store is known to have it.
    is_safe: bool,
}

impl Fact {
    fn line(&self) -> String {
        let Fact { id, word, customer, .. } = self;
        match id % 3 {
            0 => format!(r#"{{"msg":"{word}","customer":"{customer}","trace_id":"t{}"}} "#, id % 7)
                .trim_end()
                .into(),
            1 => format!("msg={word} customer={customer} trace_id=t{}", id % 7),
            _ => format!("msg=\x1b[1m{word}\x1b[0m customer={customer} trace_id=t{}", id % 7),
        }
    }
}

/// The conditions of a query, each of which may be absent.
struct Filter {
    application: Option<&'static str>,
    word: Option<&'static str>,
    customer: Option<&'static str>,
    trace: Option<u64>,
    /// Exclusive, like the start of a LogQL range.
    after_ms: u64,
    last_ms: u64,
}

impl Filter {
    fn query(&self) -> String {
        let parts = [
            Some(
                self.application
                    .map_or("{}".into(), |name| format!("{{application={}}}", quote(name))),
            ),
            self.word.map(|word| format!("|= {}", quote(word))),
            self.customer.map(|name| format!("| customer={}", quote(name))),
            self.trace.map(|trace| format!("| trace_id=\"t{trace}\"")),
        ];
        Vec::from_iter(parts.into_iter().flatten()).join(" ")
    }

    fn request(&self, page: Page) -> Request {
        let since_ns = Some(nanos(self.after_ms + 1));
        Request {
            since_ns,
            until_ns: Some(nanos(self.last_ms + 1)),
            ..Request::events(self.query(), page)
        }
    }

    fn accepts(&self, fact: &Fact) -> bool {
        self.application.is_none_or(|name| name == SERVICES[fact.service].0)
            && self.word.is_none_or(|word| word == fact.word)
            && self.customer.is_none_or(|name| name == fact.customer)
            && self.trace.is_none_or(|trace| trace == fact.id % 7)
            && (self.after_ms + 1..=self.last_ms).contains(&fact.time_ms)
    }
}

struct World {
    rng: Rng,
    members: Members,
    facts: Vec<Fact>,
    next_id: u64,
    start_ms: u64,
    /// The last batch of each member, which its sender may repeat.
    last_batches: [Vec<Block>; MEMBERS],
}

fn files_in(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| match path.is_dir() {
        true => files_in(&path),
        false => vec![(path.clone(), fs::read(path).unwrap())],
    };
    entries.flat_map(read).collect()
}

impl World {
    fn below(&mut self, bound: usize) -> usize {
        self.rng.below(bound as u64) as usize
    }

    fn maybe<T: Copy>(&mut self, values: &[T]) -> Option<T> {
        values.get(self.below(3 * values.len())).copied()
    }

    fn filter(&mut self) -> Filter {
        let after_ms = self.start_ms - 1 + self.rng.below(SPAN_MS / 2) * self.rng.below(2);
        Filter {
            application: self.maybe(&["shop", "blog"]),
            word: self.maybe(&WORDS),
            customer: self.maybe(&CUSTOMERS),
            trace: self.maybe(&[0, 3, 6]),
            after_ms,
            last_ms: after_ms + SPAN_MS / 2 + self.rng.below(SPAN_MS),
        }
    }

    async fn step(&mut self) {
        let number = self.below(MEMBERS);
        let Some(member) = self.members.get(number) else { return self.members.restart(number) };

        match self.below(16) {
            0..=4 => self.ingest(number).await,
            5 => member.ingest(self.last_batches[number].clone()).await.unwrap(),
            6 | 7 => self.crash_during(number, || member.seal(Duration::ZERO).unwrap()),
            8 => {
                // The later it is, the more is merged, until the member drops its uploaded files.
                let hours = [1, 25, 60][self.below(3)];
                let tidy = || member.tidy(synod_clock::now_ms() + hours * 3_600_000).unwrap();
                if hours > 48 { tidy() } else { self.crash_during(number, tidy) }
            }
            9 => {
                self.members.shared().writes_left = Some(self.rng.below(4));
                let _ = member.upload(false).await;
                self.members.shared().writes_left = None;
            }
            10 | 11 => self.flush(number).await,
            12 if (0..MEMBERS).all(|other| self.members.get(other).is_some()) => {
                self.members.kill(number)
            }
            13 => self.lose_disk(number).await,
            14 => member.enforce_budget().await.unwrap(),
            _ => self.delete(number).await,
        }
    }

    async fn ingest(&mut self, member: usize) {
        let service = self.below(SERVICES.len());
        let mut block = stream(SERVICES[service].0, SERVICES[service].1);

        for _ in 0..=self.below(20) {
            self.next_id += 1;
            let fact = Fact {
                id: self.next_id,
                service,
                // Many events share a time.
                time_ms: self.start_ms + self.rng.below(50) * (SPAN_MS / 50),
                word: WORDS[self.below(WORDS.len())],
                customer: CUSTOMERS[self.below(CUSTOMERS.len())],
                weight: 1 + self.rng.below(3) as u32,
                member,
                is_safe: false,
            };
            let row = Row {
                time_ns: nanos(fact.time_ms),
                position: fact.id,
                weight: fact.weight,
                ..Row::default()
            };
            block.push_written(row, fact.line().as_bytes());
            self.facts.push(fact);
        }

        self.last_batches[member] = vec![block.clone()];
        self.members.member(member).ingest(vec![block]).await.unwrap();
    }

    /// Runs a step of the upkeep. Then it may undo some of the step's deletions, as if the member had
    /// been killed before them.
    fn crash_during(&mut self, number: usize, step: impl FnOnce()) {
        let before = files_in(&self.members.dir(number));
        step();
        if self.below(2) == 0 {
            return;
        }

        self.members.kill(number);
        for (path, bytes) in before {
            if !path.exists() && self.below(2) == 0 {
                fs::write(path, bytes).unwrap();
            }
        }
        self.members.restart(number);
    }

    async fn flush(&mut self, number: usize) {
        self.members.member(number).flush().await.unwrap();
        self.facts.iter_mut().for_each(|fact| fact.is_safe |= fact.member == number);
        // A sender repeats a batch within seconds, and not after its file has left the member.
        self.last_batches[number].clear();
    }

    async fn lose_disk(&mut self, number: usize) {
        self.members.kill(number);
        fs::remove_dir_all(self.members.dir(number)).unwrap();
        self.last_batches[number].clear();
        (0..MEMBERS).for_each(|other| self.members.restart(other));

        // An interrupted upload may have saved more than is known.
        let all = self
            .members
            .query(Request::events("{}", Page { limit: 50_000, ..Page::default() }))
            .await;
        let found = BTreeSet::from_iter(all.page.iter().map(|event| event.position.offset));
        self.facts.retain(|fact| fact.is_safe || fact.member != number || found.contains(&fact.id));
        self.facts.iter_mut().for_each(|fact| fact.is_safe |= fact.member == number);
    }

    async fn delete(&mut self, number: usize) {
        if (0..MEMBERS).any(|other| self.members.get(other).is_none()) {
            return;
        }
        let filter =
            Filter { customer: Some(CUSTOMERS[self.below(CUSTOMERS.len())]), ..self.filter() };
        let member = self.members.member(number);
        let delete = || member.delete(&Principal::Member, filter.request(Page::default()));

        self.members.shared().writes_left = Some(1 + self.rng.below(12));
        let first = delete().await;
        self.members.shared().writes_left = None;

        let matching = self.facts.iter().filter(|fact| filter.accepts(fact));
        let expected: u64 = matching.map(|fact| u64::from(fact.weight)).sum();
        match first {
            Ok(deletion) => assert_eq!(deletion.deleted, expected),
            Err(_) => assert!(delete().await.unwrap().deleted <= expected),
        }
        self.facts.retain(|fact| !filter.accepts(fact));
        self.facts.iter_mut().for_each(|fact| fact.is_safe = true);
        self.last_batches = Default::default();
    }

    /// Pages through a query, and returns the events' IDs and the gaps.
    async fn read(&mut self, filter: &Filter) -> (Vec<u64>, Vec<Gap>) {
        let direction = [Direction::Forward, Direction::Backward][self.below(2)];
        let mut page = Page { limit: 20 + self.below(300), direction, ..Page::default() };
        let by_id = BTreeMap::from_iter(self.facts.iter().map(|fact| (fact.id, fact)));

        let mut ids = Vec::new();
        loop {
            let answer = self.members.query(filter.request(page.clone())).await;
            assert!(
                answer.page.is_sorted_by_key(|event| event.position)
                    && answer.page.len() <= page.limit
            );
            for event in &answer.page {
                let fact = by_id.get(&event.position.offset).expect("a deleted event is back");
                assert_eq!(
                    (event.bytes(), event.time_ms()),
                    (fact.line().as_bytes(), fact.time_ms)
                );
                ids.push(fact.id);
            }

            match direction {
                _ if !answer.has_more => {
                    return (ids, answer.gaps.into_iter().map(|it| it.gap).collect());
                }
                Direction::Forward => {
                    page.start = answer.page.last().map(|last| last.position.next())
                }
                Direction::Backward => {
                    page.before = answer.page.first().map(|first| first.position)
                }
            }
        }
    }

    async fn check(&mut self) {
        let filter = self.filter();
        let (mut ids, gaps) = self.read(&filter).await;
        ids.sort_unstable();

        let is_down = |number: usize| self.members.get(number).is_none();
        let down = (0..MEMBERS).filter(|number| is_down(*number));
        assert_eq!(
            gaps,
            Vec::from_iter(down.map(|number| Gap::Unreachable { node: format!("n{number}") }))
        );

        // Only what has not left a dead member may be missing.
        let is_due = |fact: &&Fact| {
            fact.is_safe || !is_down(fact.member) || ids.binary_search(&fact.id).is_ok()
        };
        let expected =
            Vec::from_iter(self.facts.iter().filter(|fact| filter.accepts(fact)).filter(is_due));
        assert_eq!(ids, Vec::from_iter(expected.iter().map(|fact| fact.id)), "{}", filter.query());

        let range_ms = filter.last_ms - filter.after_ms;
        let query =
            format!("sum by (customer) (count_over_time({} [{range_ms}ms]))", filter.query());
        let request =
            Request { query, until_ns: Some(nanos(filter.last_ms)), ..Request::default() };
        let series = self.members.query(request).await.series.unwrap();

        let mut counts = BTreeMap::<&str, f64>::new();
        expected
            .iter()
            .for_each(|fact| *counts.entry(fact.customer).or_default() += f64::from(fact.weight));
        let found =
            series.iter().map(|series| (series.labels["customer"].as_str(), series.points[0].1));
        assert_eq!(BTreeMap::from_iter(found), counts);
    }
}

#[tokio::test]
async fn no_event_is_lost_or_counted_twice() {
    let seeds = std::env::var("SYNOD_SEEDS").map_or(SEEDS, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut world = World {
            rng: Rng::new(seed),
            members: Members::start(),
            facts: Vec::new(),
            next_id: 0,
            start_ms: synod_clock::now_ms() - 2 * SPAN_MS,
            last_batches: Default::default(),
        };

        for _ in 0..STEPS {
            world.step().await;
            world.check().await;
        }
        assert!(world.facts.len() > 50, "the model has lost most of its events");
    }
}
