//! Checks the links between pages, in the repository and in the packages. Links to other sites are not followed.

use std::path::PathBuf;

use support::repository;

use super::{Page, assert_none, pages_below};

/// Returns the targets of the links and pictures in a page, without those that have a scheme.
fn targets(page: &Page) -> Vec<String> {
    // Drop the code spans, because their content is never a link.
    let text: String = page.prose().split('`').step_by(2).collect();
    let mut found = Vec::new();
    for (start, end) in [("](", ')'), ("src=\"", '"'), ("href=\"", '"')] {
        found.extend(text.split(start).skip(1).filter_map(|rest| rest.split(end).next()).map(str::to_owned));
    }
    found.retain(|target| !target.contains(':'));
    found
}

/// Returns the anchors that GitHub gives to the headings of a page.
fn anchors(page: &Page) -> Vec<String> {
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches('#').trim().to_lowercase();
        words.replace(' ', "-").replace(|c: char| !c.is_alphanumeric() && c != '-' && c != '_', "")
    };
    page.prose().lines().filter(|line| line.starts_with('#')).map(anchor).collect()
}

/// Returns the file and the anchor that a link leads to. The anchor may be empty.
fn resolve<'t>(page: &Page, target: &'t str) -> (PathBuf, &'t str) {
    let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
    (if file.is_empty() { page.path.clone() } else { page.path.parent().unwrap().join(file) }, anchor)
}

/// Returns a message for each link to a file or a heading that does not exist.
fn dead_links(pages: &[Page]) -> Vec<String> {
    let (mut dead, mut checked) = (Vec::new(), 0);
    for page in pages {
        // Skip links to `../../releases`, which GitHub resolves to the releases of the repository.
        for target in targets(page).iter().filter(|target| !target.starts_with("../../releases")) {
            let (file, anchor) = resolve(page, target);
            if !file.exists() || !anchor.is_empty() && !anchors(&Page::read(file)).iter().any(|one| one == anchor) {
                dead.push(format!("{} has a dead link to {target}", page.path.display()));
            }
            checked += 1;
        }
    }
    assert!(checked > 100, "only {checked} links were recognised");
    dead
}

#[test]
fn no_link_in_the_repository_is_dead() {
    let directories = [".github", "deploy", "src", "tests"];
    let mut pages: Vec<_> = directories.iter().flat_map(|directory| pages_below(&repository(directory))).collect();
    pages.push(Page::read(repository("README.md")));
    assert_none(dead_links(&pages));
}

#[test]
#[ignore = "needs python3"]
fn no_link_in_the_packages_is_dead() {
    let directory = tempfile::tempdir().unwrap();
    let installed = directory.path().join("scrimp");
    let mut script = support::require::command("python3");
    assert!(script.arg(repository("deploy/packages/docs")).arg(&installed).status().unwrap().success());
    for file in ["README.md", "docs/README.md", "docs/guides/first-site.md", "docs/pictures/status-page.png"] {
        assert!(installed.join(file).exists(), "the packages lack {file}");
    }
    let readme = Page::read(installed.join("README.md"));
    assert!(targets(&readme).contains(&"docs/guides/first-site.md".to_owned()), "the README has lost its links");
    assert_none(dead_links(&pages_below(&installed)));
}

#[test]
fn index_links_to_every_page() {
    let index = Page::read(repository("deploy/docs/README.md"));
    let mut listed: Vec<_> = targets(&index).iter().map(|target| resolve(&index, target).0).collect();
    listed.push(index.path);
    let missing = pages_below(&repository("deploy/docs")).into_iter().filter(|page| !listed.contains(&page.path));
    assert_none(missing.map(|page| format!("add {} to deploy/docs/README.md", page.path.display())));
}
