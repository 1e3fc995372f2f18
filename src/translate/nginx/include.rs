//! Replaces each `include` by the directives of its files. It looks for these among the inputs first, and then on the
//! disk.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::rc::Rc;
use std::sync::Arc;

use super::parse::{DEPTH_MAX, Directive, parse};
use crate::notes::{Notes, SourceLine, shown};
use crate::{FileSource, Input, TranslateError};

/// The start of the line that `nginx -T` prints before each file. The path and a colon follow.
const FILE_MARK: &str = "# configuration file ";

/// Maximum number of directives after all includes are expanded.
const DIRECTIVES_MAX: usize = 200_000;

/// Standard include files from nginx's packages and from certbot. They contain no access control, so an `include` of
/// one can safely be ignored if the file is missing.
const STANDARD_FILES: [&str; 7] = [
    "mime.types",
    "proxy_params",
    "fastcgi_params",
    "fastcgi.conf",
    "scgi_params",
    "uwsgi_params",
    "options-ssl-nginx.conf",
];

/// Parses all inputs and expands each `include`. An `include` whose files cannot be read stays in the result. Later
/// steps treat it as access control, because the files might deny requests.
pub(super) fn expand(
    inputs: &[Input],
    file_source: &dyn FileSource,
    notes: &mut Notes,
) -> Result<Vec<Directive>, TranslateError> {
    let mut files = BTreeMap::new();
    let mut roots = Vec::new();
    for (name, text) in inputs {
        let dump = split_dump(text);
        let is_dump = dump.is_some();
        let parts = dump.unwrap_or_else(|| vec![(Arc::clone(name), text.as_str())]);

        for (at, (file, text)) in parts.into_iter().enumerate() {
            let directives: Rc<[Directive]> = parse(&file, text)?.into();
            if at == 0 {
                roots.push((Arc::clone(&file), Rc::clone(&directives), is_dump));
            }
            files.insert(file, directives);
        }
    }

    let mut includes = Includes {
        files,
        included: BTreeSet::new(),
        file_source,
        notes,
        directory: String::new(),
        is_dump: false,
        budget: DIRECTIVES_MAX,
    };
    let mut expanded = Vec::new();
    for (file, directives, is_dump) in roots {
        includes.directory = main_directory(&file, &directives, file_source);
        includes.is_dump = is_dump;
        expanded.push((file, includes.replace(&directives, 0)?));
    }

    // Skip an input that another one includes, or its directives would appear twice.
    Ok(expanded.into_iter().filter(|(file, _)| !includes.included.contains(file)).flat_map(|(_, all)| all).collect())
}

/// Splits the output of `nginx -T` into its files, each with name and content. Returns `None` for any other input.
fn split_dump(text: &str) -> Option<Vec<(Arc<str>, &str)>> {
    // Each entry has the name of a file, and the byte offsets at which its content begins and ends.
    let mut files: Vec<(&str, usize, usize)> = Vec::new();
    let mut at = 0;

    for line in text.split_inclusive('\n') {
        at += line.len();
        let name = line.trim_end().strip_prefix(FILE_MARK).and_then(|name| name.strip_suffix(':'));
        match (name.filter(|name| name.starts_with(['/', '.'])), files.last_mut()) {
            (Some(name), _) => files.push((name, at, at)),
            (None, Some((_, _, end))) => *end = at,
            // In a dump, only nginx's own messages precede the first file. A directive there means that this is not
            // a dump.
            (None, None) if line.trim_end().ends_with([';', '{', '}']) => return None,
            (None, None) => {}
        }
    }

    let file = |(name, start, end): &(&str, usize, usize)| (Arc::from(*name), &text[*start..*end]);
    (!files.is_empty()).then(|| files.iter().map(file).collect())
}

/// Returns the directory of `nginx.conf`, to which relative includes refer. The result is empty or ends with a slash.
/// If `file` is the file of one site, the parent directory is tried too, because that is where `nginx.conf` usually is.
fn main_directory(file: &str, directives: &[Directive], file_source: &dyn FileSource) -> String {
    let own = file.rfind('/').map_or("", |slash| &file[..=slash]);
    let is_main = directives.iter().any(|directive| matches!(&*directive.name, "http" | "stream" | "events"));
    let has_main = |directory: &str| file_source.read(&format!("{directory}nginx.conf")).is_ok();
    let parent = format!("{own}../");
    if !is_main && !has_main(own) && has_main(&parent) { parent } else { own.to_owned() }
}

struct Includes<'a> {
    /// The inputs, and the files that were read from the disk.
    files: BTreeMap<Arc<str>, Rc<[Directive]>>,
    /// The files that some `include` refers to.
    included: BTreeSet<Arc<str>>,
    file_source: &'a dyn FileSource,
    notes: &'a mut Notes,
    /// The directory to which relative includes refer.
    directory: String,
    /// Whether the input is from `nginx -T`. Such a dump has all included files, so patterns are not looked up on the
    /// disk.
    is_dump: bool,
    /// The number of directives that may still be expanded before `DIRECTIVES_MAX` is reached.
    budget: usize,
}

impl Includes<'_> {
    /// Returns `directives` with each `include` expanded, recursively. Fails if the result is too large or too deeply
    /// nested.
    fn replace(&mut self, directives: &[Directive], depth: usize) -> Result<Vec<Directive>, TranslateError> {
        let mut all = Vec::new();
        for directive in directives {
            let Directive { position, name, args, block } = directive;
            if self.budget == 0 || depth > DEPTH_MAX {
                let message = "the included files have too many lines".to_owned();
                return Err(TranslateError::Syntax { position: position.clone(), message });
            }
            self.budget -= 1;

            if name == "include"
                && let Some(files) = self.load(directive)?
            {
                for file in &files {
                    all.extend(self.replace(file, depth + 1)?);
                }
            } else {
                let block = block.as_ref().map(|block| self.replace(block, depth + 1)).transpose()?;
                all.push(Directive { position: position.clone(), name: name.clone(), args: args.clone(), block });
            }
        }
        Ok(all)
    }

    /// Returns the directives of each file of an `include`. Returns `None`, and adds a note, if one cannot be read.
    fn load(&mut self, include: &Directive) -> Result<Option<Vec<Rc<[Directive]>>>, TranslateError> {
        let position = &include.position;
        let text = include.text();
        let names = match self.names(include.arg(0)) {
            Ok(names) => names,
            Err(error) => return Ok(self.unreadable(position, &text, &error)),
        };

        if names.is_empty() && !self.is_dump {
            let message = "no file matches this here: if one does for nginx, run `nginx -T | scrimp translate -` there";
            self.notes.list(position, &text, message);
        }

        let mut all = Vec::new();
        for name in names {
            if !self.files.contains_key(&name) {
                match self.file_source.read(&name) {
                    Ok(content) => {
                        self.files.insert(Arc::clone(&name), parse(&name, &content)?.into());
                    }
                    Err(_) if STANDARD_FILES.contains(&name.rsplit('/').next().unwrap_or_default()) => {
                        self.notes.skip(&text, "a standard file that is missing here");
                    }
                    Err(error) => return Ok(self.unreadable(position, &text, &error)),
                }
            }

            all.extend(self.files.get(&name).cloned());
            self.included.insert(name);
        }
        Ok(Some(all))
    }

    /// Reports an `include` whose files cannot be read. Always returns `None`.
    fn unreadable<T>(&mut self, position: &SourceLine, setting: &str, error: &io::Error) -> Option<T> {
        let message = format!(
            "this cannot be read ({}) and may refuse requests, so the applications behind it are left out: run `nginx -T \
             | scrimp translate -` as root",
            shown(&error.to_string())
        );
        self.notes.list(position, setting, message);
        None
    }

    /// Returns the files that the argument of an `include` refers to, sorted as nginx reads them.
    fn names(&self, argument: &str) -> io::Result<BTreeSet<Arc<str>>> {
        let directory = if argument.starts_with('/') { "" } else { &self.directory };
        let pattern = format!("{directory}{argument}");
        if argument.contains('[') {
            return Err(io::Error::other("patterns with [ are not supported"));
        }

        if !argument.contains(['*', '?']) {
            return Ok([Arc::from(pattern)].into());
        }
        if self.is_dump {
            return Ok(self.files.keys().filter(|name| matches(&pattern, name)).cloned().collect());
        }
        Ok(self.glob(&pattern)?.into_iter().map(Arc::from).collect())
    }

    /// Returns the paths on the disk that match a pattern. As in a shell, `*` does not match a name that begins with a
    /// dot.
    fn glob(&self, pattern: &str) -> io::Result<Vec<String>> {
        let (start, name) = pattern.split_at(pattern.rfind('/').map_or(0, |slash| slash + 1));
        let directories = match start.strip_suffix('/').filter(|parent| parent.contains(['*', '?'])) {
            Some(parent) => self.glob(parent)?.into_iter().map(|directory| directory + "/").collect(),
            None => vec![start.to_owned()],
        };

        let is_match = |entry: &&String| matches(name, entry) && (name.starts_with('.') || !entry.starts_with('.'));
        let mut paths = Vec::new();
        for directory in directories {
            match self.file_source.list(if directory.is_empty() { "." } else { &directory }) {
                Ok(all) => paths.extend(all.iter().filter(is_match).map(|entry| format!("{directory}{entry}"))),
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(paths)
    }
}

/// Whether a file name matches a glob with `*` and `?`, which do not match a slash.
fn matches(pattern: &str, name: &str) -> bool {
    let pattern: Vec<char> = pattern.chars().collect();
    let name: Vec<char> = name.chars().collect();

    // `at` is the position in the pattern, and `done` the position in the name.
    let mut at = 0;
    let mut done = 0;
    // For backtracking: the position in the pattern after the last `*`, and the position in the name up to which it
    // matches.
    let mut star = None;

    while done < name.len() {
        match pattern.get(at) {
            Some('*') => {
                star = Some((at + 1, done));
                at += 1;
            }
            Some(wanted) if *wanted == name[done] || (*wanted == '?' && name[done] != '/') => {
                at += 1;
                done += 1;
            }
            _ => match star {
                Some((after, taken)) if name[taken] != '/' => {
                    star = Some((after, taken + 1));
                    at = after;
                    done = taken + 1;
                }
                _ => return false,
            },
        }
    }

    pattern[at..].iter().all(|rest| *rest == '*')
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Expands the `include` directives of one nginx configuration file. Returns the resulting directives, each with
    /// file and line, and the notes for the report.
    fn expanded(name: &str, text: &str, file_source: &[(&str, &str)]) -> Result<(String, String), TranslateError> {
        let file_source: BTreeMap<&str, &str> = file_source.iter().copied().collect();
        let mut notes = Notes::default();
        let all = expand(&[(Arc::from(name), text.to_owned())], &file_source, &mut notes)?;

        let all: Vec<String> =
            all.iter().map(|directive| format!("{}:{}", directive.position, directive.text())).collect();
        Ok((all.join("; "), notes.findings.iter().map(ToString::to_string).collect()))
    }

    #[test]
    fn included_files_of_a_dump_take_the_place_of_their_include() {
        let text = "nginx: the configuration file is ok\n# configuration file /n/nginx.conf:\ninclude conf.d/*.conf; \
                    include /x/*;\n\n# configuration file /n/conf.d/a.conf:\n\na 1;\n# configuration file \
                    /n/conf.d/b.conf:\ninclude more;\n# configuration file /n/more:\nm;";
        let expected = ("/n/conf.d/a.conf:2:a 1; /n/more:1:m".to_owned(), String::new());
        assert_eq!(expanded("f", text, &[("/x/other", "other;")]), Ok(expected));

        assert!(expanded("f", "# configuration file /a:\ninclude /a; include /a;\n", &[]).is_err());

        // Input with a directive before the first file marker is not a dump, so the marker is an ordinary comment.
        assert_eq!(expanded("f", "a;\n# configuration file /b:\nb;", &[]).unwrap().0, "f:1:a; f:3:b");
    }

    #[test]
    fn included_files_are_read_from_the_disk() {
        let file_source =
            [("/n/s/b.conf", "b;"), ("/n/s/a.conf", "include x;"), ("/n/s/.c.conf", "c;"), ("/n/x", "x;")];
        for pattern in ["s/*.conf", "/n/*/?.conf"] {
            let text = format!("include {pattern}; include mime.types;");
            assert_eq!(
                expanded("/n/f", &text, &file_source),
                Ok(("/n/x:1:x; /n/s/b.conf:1:b".to_owned(), String::new()))
            );
        }

        let file_source = [("s/../nginx.conf", ""), ("s/../x", "x;"), ("s/x", "wrong;")];
        assert_eq!(expanded("s/site", "include x;", &file_source).unwrap().0, "s/../x:1:x");
    }

    #[test]
    fn include_that_cannot_be_read_stays() {
        for (name, stays) in [("acl", true), ("[ab].conf", true), ("none/*.conf", false)] {
            let (all, notes) = expanded("f", &format!("include {name};"), &[]).unwrap();
            assert!(all.is_empty() != stays && notes.contains(name), "{all}\n{notes}");
        }
    }

    #[test]
    fn patterns_match_within_a_folder() {
        for (pattern, name, is_match) in [
            ("/a/*.conf", "/a/b.conf", true),
            ("/a/*", "/a/b/c", false),
            ("/a/?.x", "/a/b.x", true),
            ("/a/*b*", "/a/abcb", true),
            ("/*/b", "/a/b", true),
            ("/a", "/ab", false),
        ] {
            assert_eq!(matches(pattern, name), is_match, "{pattern} {name}");
        }
    }
}
