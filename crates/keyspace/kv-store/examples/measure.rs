//! Measures the state machine on the disk store: time per put, get and range, memory use, and
//! recovery time after a crash.
//!
//! `measure load DIR KEYS` fills a store and aborts, as kill -9 would. `measure read DIR KEYS`
//! reopens it, and then reads, overwrites and compacts.

use bytes::Bytes;
use std::hint::black_box;
use std::time::Instant;
use synod_base::Rng;
use synod_kv_state::{
    Command, KeyRange, PutRequest, RangeRequest, StateLimits, StateMachine, Store,
};
use synod_kv_store::{DiskOptions, DiskStore};

const BATCH: u64 = 64;

fn main() {
    let args: Vec<String> = std::env::args().collect();
    let [_, mode, dir, keys] = &args[..] else {
        eprintln!("usage: measure load|read DIR KEYS");
        std::process::exit(2);
    };
    let keys = keys.parse::<u64>().expect("KEYS is a number").next_multiple_of(BATCH);
    let mut options = DiskOptions::default();
    if let Ok(mib) = std::env::var("MEMTABLE_MIB") {
        options.memtable_bytes = mib.parse::<u64>().expect("a number") << 20;
    }
    if let Ok(mib) = std::env::var("CACHE_MIB") {
        options.cache_bytes = mib.parse::<u64>().expect("a number") << 20;
    }
    if std::env::var("PLAIN").is_ok() {
        options.compress = false;
    }
    let started = Instant::now();
    let store = DiskStore::open(dir, options).expect("the store opens");
    let mut state =
        StateMachine::open(store, StateLimits::default()).expect("the state machine opens");
    println!("open: {:?}, revision {}, rss {} MiB", started.elapsed(), state.revision(), rss());
    if mode == "load" {
        puts("load", &mut state, keys, |i, _| i.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let started = Instant::now();
        state.store_mut().sync().expect("the store syncs");
        println!("sync: {:?}, disk {} MiB, rss {} MiB", started.elapsed(), disk(&state), rss());
        std::process::abort();
    }
    reads(&state, keys);
    puts("overwrite", &mut state, keys / 4, |_, rng| {
        rng.below(keys).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    });
    puts("overwrite (10k hot keys)", &mut state, keys / 4, |_, rng| {
        rng.below(keys.min(10_000)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    });
    reads(&state, keys);
    compact(&mut state);
    println!("end: disk {} MiB, rss {} MiB", disk(&state), rss());
}

fn key(hash: u64) -> Bytes {
    Bytes::from(format!("/registry/pods/{hash:016x}"))
}

/// Half of each value is compressible, like text.
fn value(rng: &mut Rng) -> Bytes {
    let mut value = vec![b'x'; 256];
    value[..128].chunks_mut(8).for_each(|c| c.copy_from_slice(&rng.next_u64().to_le_bytes()));
    value.into()
}

fn puts(
    label: &str,
    state: &mut StateMachine<DiskStore>,
    n: u64,
    mut choose: impl FnMut(u64, &mut Rng) -> u64,
) {
    let mut rng = Rng::new(7);
    let mut spent = Vec::with_capacity((n / BATCH) as usize);
    let started = Instant::now();
    let used = used_us();
    for batch in 0..n / BATCH {
        let first = batch * BATCH;
        let commands: Vec<Command> = (0..BATCH)
            .map(|i| {
                let key = key(choose(first + i, &mut rng));
                let value = value(&mut rng);
                Command::Put(PutRequest { key, value, ..PutRequest::default() })
            })
            .collect();
        let batch_start = Instant::now();
        for command in &commands {
            let index = state.applied() + 1;
            black_box(state.apply(index, 1, command).expect("the store works")).expect("allowed");
        }
        black_box(state.commit().expect("the store works"));
        spent.push(batch_start.elapsed());
    }
    let total: f64 = spent.iter().map(|d| d.as_secs_f64()).sum();
    spent.sort_unstable();
    let quantile = |q: f64| spent[((spent.len() - 1) as f64 * q) as usize] / BATCH as u32;
    println!(
        "{label}: {:.2} µs/put, {:.2} of this thread (p50 {:?}, p99 {:?}, max batch {:?}), {n} in {:?}, rss {} MiB",
        total * 1e6 / n as f64,
        (used_us() - used) / n as f64,
        quantile(0.5),
        quantile(0.99),
        spent[spent.len() - 1],
        started.elapsed(),
        rss()
    );
}

fn reads(state: &StateMachine<DiskStore>, keys: u64) {
    let reader = state.reader();
    let mut rng = Rng::new(3);
    let range = |key: Bytes, end: &'static [u8], limit| RangeRequest {
        range: KeyRange { key, end: Bytes::from_static(end) },
        limit,
        ..RangeRequest::default()
    };
    let hot: Vec<u64> = (0..10_000).map(|_| rng.below(keys)).collect();
    for (what, n, spread) in [("get (anywhere)", 100_000, keys), ("get (10k hot keys)", 200_000, 0)]
    {
        let started = Instant::now();
        for i in 0..n {
            let chosen = if spread == 0 { hot[i % hot.len()] } else { rng.below(spread) };
            let req = range(key(chosen.wrapping_mul(0x9e37_79b9_7f4a_7c15)), b"", 0);
            let result = reader.published().range(&req).expect("reads").expect("allowed");
            assert_eq!(result.count, 1);
        }
        println!("{what}: {:.2} µs", started.elapsed().as_secs_f64() * 1e6 / f64::from(n as u32));
    }
    let mut req = range(Bytes::from_static(b"/"), b"0", 0);
    req.count_only = true;
    let started = Instant::now();
    let counted = reader.published().range(&req).expect("reads").expect("allowed").count;
    println!("count of all {counted}: {:?}", started.elapsed());
    // Read a hundred keys, as a typical prefix range does.
    let started = Instant::now();
    let n = 2_000;
    let mut spans = Vec::new();
    for _ in 0..n {
        let from = rng.next_u64();
        let to = from.saturating_add(u64::MAX / keys * 100);
        spans.push((key(from), key(to)));
    }
    let mut found = 0;
    for (from, to) in spans {
        let req = RangeRequest { range: KeyRange { key: from, end: to }, ..Default::default() };
        found += reader.published().range(&req).expect("reads").expect("allowed").kvs.len();
    }
    let spent = started.elapsed().as_secs_f64() * 1e6 / f64::from(n);
    println!("range (about {} keys): {spent:.1} µs", found / n as usize);
}

fn compact(state: &mut StateMachine<DiskStore>) {
    let started = Instant::now();
    let index = state.applied() + 1;
    let command = Command::Compact { revision: state.revision() };
    state.apply(index, 1, &command).expect("the store works").expect("allowed");
    let mut steps = 0;
    let mut longest = 0.0f64;
    loop {
        let step_start = Instant::now();
        let has_more = state.compact_step(1000).expect("the store works");
        state.commit().expect("the store works");
        longest = longest.max(step_start.elapsed().as_secs_f64());
        steps += 1;
        if !has_more {
            break;
        }
    }
    println!("compact: {:?} in {steps} steps, longest {:.1} ms", started.elapsed(), longest * 1e3);
}

fn disk(state: &StateMachine<DiskStore>) -> u64 {
    state.size().on_disk >> 20
}

/// Returns this thread's CPU time in µs, which other load on the machine hardly affects.
fn used_us() -> f64 {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    stat.split(' ').next().and_then(|ns| ns.parse::<f64>().ok()).unwrap_or(0.0) / 1e3
}

fn rss() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages: u64 = statm.split(' ').nth(1).and_then(|n| n.parse().ok()).unwrap_or(0);
    (pages * 4096) >> 20
}
