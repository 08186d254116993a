//! Reads the manual's pages, and checks that their links work in the repository and on the site.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

/// The site's table of contents. A page that it does not list is no part of the site.
pub const SUMMARY: &str = "docs/SUMMARY.md";

/// The text of each page, by its path from the repository's root.
pub type Pages = BTreeMap<PathBuf, String>;

/// A link to something in the repository.
#[derive(PartialEq, Debug)]
pub struct Link<'a> {
    /// The path from the repository's root.
    pub path: PathBuf,
    pub heading: Option<&'a str>,
}

/// Reads the table of contents, and the pages that it lists.
pub fn read_pages(root: &Path) -> Result<Pages, String> {
    let read = |page: PathBuf| match std::fs::read_to_string(root.join(&page)) {
        Ok(text) => Ok((page, text)),
        Err(error) => Err(format!("{}: {error}", page.display())),
    };

    let (summary, contents) = read(SUMMARY.into())?;
    let listed = links(&summary, &contents).map(|link| read(link.path));
    let mut pages = listed.collect::<Result<Pages, _>>()?;
    pages.insert(summary, contents);
    Ok(pages)
}

/// Returns a page's links and images, except those with a URL.
pub fn links<'a>(page: &'a Path, text: &'a str) -> impl Iterator<Item = Link<'a>> {
    let targets = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.contains("://")).map(|target| {
        let (path, heading) = match target.split_once('#') {
            Some((path, heading)) => (path, Some(heading)),
            None => (target, None),
        };
        Link { path: resolve(page, path), heading }
    })
}

fn resolve(page: &Path, link: &str) -> PathBuf {
    let mut path = page.to_owned();
    if !link.is_empty() {
        path.pop();
    }

    for component in Path::new(link).components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir if path.pop() => {}
            other => path.push(other),
        }
    }
    path
}

/// Reports broken links, and the pages under `docs` that the table of contents lacks.
pub fn check(root: &Path, pages: &Pages, findings: &mut Vec<String>) -> Result<(), String> {
    findings.extend(broken_links(pages, |path| root.join(path).is_file()));

    let mut dirs = vec![PathBuf::from("docs")];
    while let Some(dir) = dirs.pop() {
        let entries = std::fs::read_dir(root.join(&dir));
        for entry in entries.map_err(|e| format!("{}: {e}", dir.display()))?.flatten() {
            let path = dir.join(entry.file_name());
            if entry.path().is_dir() {
                dirs.push(path);
            } else if is_page(&path) && !pages.contains_key(&path) {
                findings.push(format!("{SUMMARY} does not list {}", path.display()));
            }
        }
    }
    Ok(())
}

fn broken_links(pages: &Pages, is_file: impl Fn(&Path) -> bool) -> Vec<String> {
    let mut findings = Vec::new();
    for (page, text) in pages {
        for Link { path, heading } in links(page, text) {
            let fault = match (pages.get(&path), heading) {
                (Some(target), Some(heading)) if !anchors(target).any(|own| own == heading) => {
                    format!("has no heading #{heading}")
                }
                // The site cannot show a directory.
                (None, _) if !is_file(&path) => "is not a file".to_owned(),
                (None, _) if is_page(&path) => format!("is not in {SUMMARY}"),
                _ => continue,
            };
            findings.push(format!("{} links to {}, which {fault}", page.display(), path.display()));
        }
    }
    findings
}

/// Reports the pages and headings that a crate's messages and comments name, but that do not exist.
pub fn broken_mentions(file: &str, source: &str, pages: &Pages) -> Vec<String> {
    if !file.starts_with("crates/") {
        return Vec::new();
    }

    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or(source);
    let words = code.split(|c: char| !c.is_ascii_alphanumeric() && !"/.#-".contains(c));
    let mentions = words.filter(|word| word.starts_with("docs/") && word.contains(".md"));
    let exists = |mention: &str| match mention.split_once('#') {
        Some((page, heading)) => {
            pages.get(Path::new(page)).is_some_and(|text| anchors(text).any(|own| own == heading))
        }
        None => pages.contains_key(Path::new(mention)),
    };

    let broken = mentions.map(|word| word.trim_end_matches('.')).filter(|word| !exists(word));
    broken.map(|mention| format!("{file} names {mention}, which does not exist")).collect()
}

fn is_page(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "md")
}

/// Returns the link anchors of a page's headings.
fn anchors(text: &str) -> impl Iterator<Item = String> {
    let titles = text.lines().filter(|line| line.starts_with('#'));
    titles.map(|line| {
        let title = line.trim_start_matches('#').trim().to_lowercase();
        let slug_chars = title.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        slug_chars.map(|c| if c == ' ' { '-' } else { c }).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_must_name_an_existing_heading() {
        let pages = [("docs/a.md".into(), "# One".into())].into();
        let source = "// See docs/a.md.\n\"(docs/a.md#one), or docs/a.md#two\"";

        assert_eq!(
            broken_mentions("crates/x.rs", source, &pages),
            ["crates/x.rs names docs/a.md#two, which does not exist"]
        );
    }

    #[test]
    fn links_that_fail_in_the_repository_or_on_the_site_are_reported() {
        let text = "# Who's there?\n[a](#whos-there) [b](../b.md#up-and-down) [c](../../src/c.rs) \
                    [d](https://example.org/d) [e](../b.md#gone) [f](../../src) [g](g.md)";
        let pages = [("docs/guides/a.md", text), ("docs/b.md", "## `up` and down")];
        let pages = pages.map(|(path, text)| (path.into(), text.into())).into();

        assert_eq!(
            broken_links(&pages, |path| path.extension().is_some()),
            [
                "docs/guides/a.md links to docs/b.md, which has no heading #gone",
                "docs/guides/a.md links to src, which is not a file",
                "docs/guides/a.md links to docs/guides/g.md, which is not in docs/SUMMARY.md",
            ]
        );
    }
}
