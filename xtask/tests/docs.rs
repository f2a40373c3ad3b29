//! Checks the manual: links lead to files and headings that exist, the book lists every page, and every page that the source code
//! mentions exists.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

#[test]
fn no_link_is_dead() {
    let mut dead = Vec::new();
    for page in
        pages().into_iter().chain(["README.md", "CHANGELOG.md", "SECURITY.md"].map(|name| root().join(name)))
    {
        for link in links(&read(&page)) {
            if let Err(reason) = follow(&page, &link) {
                dead.push(format!("{}: {link}: {reason}", page.display()));
            }
        }
    }
    assert!(dead.is_empty(), "dead links:\n{}", dead.join("\n"));
}

#[test]
fn the_book_has_every_page() {
    let docs = root().join("docs");
    let summary = docs.join("SUMMARY.md");
    let listed: Vec<PathBuf> = links(&read(&summary)).iter().map(|link| docs.join(link)).collect();
    let missing: Vec<PathBuf> =
        pages().into_iter().filter(|page| *page != summary && !listed.contains(page)).collect();
    assert!(missing.is_empty(), "not in docs/SUMMARY.md: {missing:?}");
}

#[test]
fn pages_that_sources_name_exist() {
    let crates = entries(&root()).filter(|dir| dir.join("Cargo.toml").exists());
    let mut missing = Vec::new();
    for source in crates.flat_map(|dir| files(&dir, &["rs", "toml", "sh"])) {
        let text = read(&source);
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"/.-_".contains(c));
        for word in words.map(|word| word.trim_matches(['.', '/'])) {
            if word.starts_with("docs/") && word.ends_with(".md") && !root().join(word).exists() {
                missing.push(format!("{}: {word}", source.display()));
            }
        }
    }
    assert!(missing.is_empty(), "no such pages:\n{}", missing.join("\n"));
}

#[test]
fn dead_links_and_anchors_are_noticed() {
    let dir = tempfile::tempdir().unwrap();
    let page = dir.path().join("page.md");
    let text = "# The `k0s.yaml` file: a tour\n[a](page.md) `[b](code)` ![c](#more)\n```sh\n# Comment [d](code)\n```\n## More\n## More\n";
    fs::write(&page, text).unwrap();
    assert_eq!(links(text), ["page.md", "#more"]);
    for alive in ["page.md", "page.md#the-k0syaml-file-a-tour", "#more", "#more-1", "https://example.com/a#b"]
    {
        assert_eq!(follow(&page, alive), Ok(()), "{alive}");
    }
    for dead in ["other.md", "page.md#less", "#more-2", "#comment-dcode"] {
        assert!(follow(&page, dead).is_err(), "{dead}");
    }
}

/// Links to other sites are not checked: tests have no network.
fn follow(page: &Path, link: &str) -> Result<(), &'static str> {
    if link.contains("://") {
        return Ok(());
    }
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    let target = target.canonicalize().map_err(|_| "no such file")?;
    let docs = root().join("docs");
    if page.starts_with(&docs) && !target.starts_with(&docs) {
        return Err("the book has only the files in docs");
    }
    if !anchor.is_empty() && !anchors(&read(&target)).contains(anchor) {
        return Err("no such heading");
    }
    Ok(())
}

/// Targets of the links and images outside of code. The manual uses inline links only.
fn links(page: &str) -> Vec<String> {
    let outside_code = prose(page).flat_map(|line| line.split('`').step_by(2));
    let targets = outside_code.flat_map(|text| text.split("](").skip(1));
    targets.filter_map(|rest| Some(rest.split_once(')')?.0.to_owned())).collect()
}

/// The anchors that GitHub and mdBook give to the headings.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in prose(page).filter(|line| line.starts_with('#')) {
        let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        let anchor: String = words.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect();
        let mut numbered = anchor.clone();
        let mut repeats = 0;
        while !anchors.insert(numbered) {
            repeats += 1;
            numbered = format!("{anchor}-{repeats}");
        }
    }
    anchors
}

/// The lines outside of fenced code.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    page.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().unwrap()
}

fn pages() -> Vec<PathBuf> {
    files(&root().join("docs"), &["md"])
}

fn files(dir: &Path, extensions: &[&str]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in entries(dir) {
        if path.is_dir() {
            found.extend(files(&path, extensions));
        } else if path
            .extension()
            .is_some_and(|extension| extensions.iter().any(|wanted| extension == *wanted))
        {
            found.push(path);
        }
    }
    found
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path())
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()))
}
