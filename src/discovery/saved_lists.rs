//! Keeps the last good lists in a file, so that a new process serves their backends while a place cannot be read.
//!
//! The file is beside the admin socket, in a folder that the node can write to anyway. Its backends are checked like those
//! of any list.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::fs::File;
use std::io::Read as _;
use std::path::PathBuf;
use std::sync::Arc;

use scrimp_admin::AdminAddr;
use scrimp_discovery::{Answer, Answers, Line, Place};
use scrimp_model::document::digest_of;

use super::remembered::{path_beside, replace};

/// Maximum size of the file that is read. A list of 1,024 backends takes about 50 KB.
const BYTES_MAX: u64 = 16 * 1024 * 1024;

/// The file with the last good lists. Without a path nothing is kept.
pub(super) struct SavedLists {
    path: Option<PathBuf>,
    written: String,
}

impl SavedLists {
    /// Chooses the file beside the first unix socket among these addresses.
    pub(super) fn beside(admin: &[AdminAddr]) -> Self {
        Self { path: path_beside(admin, "lists"), written: String::new() }
    }

    /// Returns the lists in the file, by the keys of their places. Lines that are not valid are ignored.
    pub(super) fn read(&self) -> HashMap<String, Vec<Line>> {
        let mut text = String::new();
        if let Some(file) = self.path.as_ref().and_then(|path| File::open(path).ok()) {
            let _ = file.take(BYTES_MAX).read_to_string(&mut text);
        }
        let (mut lists, mut key) = (HashMap::<String, Vec<Line>>::new(), String::new());
        for line in text.lines() {
            match (line.strip_prefix("# "), line.parse()) {
                (Some(next), _) => next.clone_into(&mut key),
                (None, Ok(line)) => lists.entry(key.clone()).or_default().push(line),
                (None, Err(_)) => {}
            }
        }
        lists
    }

    /// Writes the file if a list has changed.
    pub(super) fn keep(&mut self, answers: &Answers) {
        let Some(path) = &self.path else { return };
        let mut text = String::new();
        for (place, answer) in answers.iter().filter(|(_, answer)| !answer.lines.is_empty()) {
            text += &section(place, answer);
        }
        if text != self.written {
            // Errors are ignored: the file is needed only if a place cannot be read after the next start.
            let _ = replace(path, &text);
            self.written = text;
        }
    }
}

fn section(place: &Place, answer: &Arc<Answer>) -> String {
    let mut text = format!("# {}\n", key(place));
    for line in &answer.lines {
        let _ = writeln!(text, "{line}");
    }
    text
}

/// Returns the key of a place. It does not show the place, which may contain a password.
pub(super) fn key(place: &Place) -> String {
    digest_of(format!("{place:?}").as_bytes()).iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_read_as_they_were_written() {
        let folder = tempfile::tempdir().unwrap();
        let admin = [AdminAddr::Unix(folder.path().join("scrimp.sock"))];
        let places: [Place; 3] = ["web.test:80", "srv:_a._tcp.x.test", "file:///x"].map(|text| text.parse().unwrap());
        let lines = |text: &str| text.split(' ').map(|line| line.parse().unwrap()).collect::<Vec<Line>>();
        let first = lines("10.0.0.1:80,weight=3 [fd00::1]:81,priority=2");
        let second = lines("10.0.0.2");
        let answer = |lines: &[Line]| Arc::new(Answer { lines: lines.to_vec(), ..Answer::default() });
        let answers = Answers::from([
            (places[0].clone(), answer(&first)),
            (places[1].clone(), answer(&second)),
            (places[2].clone(), answer(&[])),
        ]);
        assert!(SavedLists::beside(&admin).read().is_empty());
        SavedLists::beside(&admin).keep(&answers);
        let read = SavedLists::beside(&admin).read();
        assert_eq!(places.map(|place| read.get(&key(&place)).cloned()), [Some(first), Some(second), None]);
    }
}
