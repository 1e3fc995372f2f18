//! Benchmark of gossip envelopes: the time to seal one, to open one, and to drop an invalid one.
//! Run it with `cargo bench --bench seal`. It fails if a drop takes more than 5 µs.
#![allow(clippy::print_stdout, clippy::print_stderr)]
#![allow(missing_docs)]

use std::hint::black_box;
use std::time::Instant;

use scrimp_gossip::sealing::{Receiver, Sender};
use scrimp_model::key::ClusterKey;

const ROUNDS: usize = 1_000_000;
const DROP_NS_MAX: f64 = 5000.0;

/// Returns the time of `each` for one envelope in ns, without the time for copying the envelope.
fn measure(what: &str, envelopes: &[Vec<u8>], mut each: impl FnMut(&mut [u8])) -> f64 {
    let mut buffer = [0; 1500];
    let mut round = |calls_each: bool| {
        let began = Instant::now();
        for envelope in envelopes.iter().cycle().take(ROUNDS) {
            let bytes = &mut buffer[..envelope.len()];
            bytes.copy_from_slice(envelope);
            if calls_each {
                each(black_box(bytes));
            } else {
                black_box(bytes);
            }
        }
        began.elapsed().as_nanos() as f64 / ROUNDS as f64
    };
    let copy_time = round(false);
    let took = round(true) - copy_time;
    println!("{what:<44} {took:>8.0} ns");
    took
}

fn main() {
    let keys = [ClusterKey([1; 32]), ClusterKey([2; 32])];
    for bytes in [100, 1100] {
        println!("messages of {bytes} bytes");
        let message = vec![7; bytes];
        let mut sender = Sender::new("bench", &keys);
        let mut receiver = Receiver::new("bench", &keys);
        let seal: Vec<Vec<u8>> = (0..ROUNDS).map(|_| sender.seal(&message)).collect();
        measure("seal", &seal[..1], |_| drop(black_box(sender.seal(&message))));
        measure("open", &seal, |bytes| assert_eq!(receiver.open(bytes), Ok(())));
        let recorded = &seal[..64];
        let changed = |change: &dyn Fn(usize, &mut Vec<u8>)| {
            let change = |(at, mut bytes): (usize, Vec<u8>)| {
                change(at, &mut bytes);
                bytes
            };
            recorded.iter().cloned().enumerate().map(change).collect::<Vec<_>>()
        };
        let mut other_key = Sender::new("bench", &keys[1..]);
        let other_key = (0..64).map(|_| other_key.seal(&message)).collect::<Vec<_>>();
        let mut one_key = Receiver::new("bench", &keys[..1]);
        let mut other_cluster = Receiver::new("other", &keys);
        let took = [
            measure("drop: replayed", recorded, |bytes| assert_eq!(receiver.open(bytes), Err("replayed"))),
            measure("drop: another key", &other_key, |bytes| assert_eq!(one_key.open(bytes), Err("unknown key"))),
            measure("drop: another cluster with our key", recorded, |bytes| {
                assert_eq!(other_cluster.open(bytes), Err("unauthenticated"));
            }),
            // Byte 18 is the highest one of the counter, so the forged counter is always new.
            measure("drop: forged, known session", &changed(&|_, bytes| bytes[18] = 1), |bytes| {
                assert_eq!(receiver.open(bytes), Err("unauthenticated"));
            }),
            measure("drop: forged, unknown session", &changed(&|at, bytes| bytes[2..18].fill(at as u8)), |bytes| {
                assert_eq!(receiver.open(bytes), Err("unauthenticated"));
            }),
            measure("drop: cut short", &changed(&|_, bytes| bytes.truncate(41)), |bytes| {
                assert_eq!(receiver.open(bytes), Err("malformed"));
            }),
            measure("drop: random bytes", &changed(&|at, bytes| bytes.fill(at as u8)), |bytes| {
                assert_eq!(receiver.open(bytes), Err("malformed"));
            }),
        ];
        let most = took.into_iter().fold(0.0, f64::max);
        assert!(most <= DROP_NS_MAX, "a drop takes {most:.0} ns");
    }
}
