//! Replays the inputs of the fuzz targets. Each input that once crashed a target is among them.

use std::fs;

use support::fuzz::TARGETS;
use support::repository;

#[test]
fn targets_survive_their_corpus() {
    let corpus = repository("tests/fuzz/corpus");
    assert_eq!(fs::read_dir(&corpus).unwrap().count(), TARGETS.len(), "each directory needs a target");
    for (name, target) in TARGETS {
        let inputs: Vec<_> = fs::read_dir(corpus.join(name)).unwrap().map(|entry| entry.unwrap().path()).collect();
        assert!(!inputs.is_empty(), "{name} has no inputs");
        for input in inputs {
            println!("{}", input.display());
            target(&fs::read(input).unwrap());
        }
    }
}
