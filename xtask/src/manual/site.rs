//! Builds the manual's site with mdBook.
//!
//! Pages also link to the changelog, to examples and to source files. mdBook publishes one directory,
//! so it gets a copy of the pages and of what they link to, in the repository's layout.

use super::links::{SUMMARY, links, read_pages};
use crate::{peers, run};
use std::path::{Path, PathBuf};

const SITE: &str = "target/site";

/// Replaces mdBook's copy of the first page, whose relative links would not work in the root.
const INDEX: &str =
    "<!DOCTYPE html>\n<meta http-equiv=\"refresh\" content=\"0; url=docs/README.html\">\n";

/// `cargo xtask site`.
pub fn build(root: &Path) -> Result<(), String> {
    let mdbook = peers::mdbook(root)?;
    let book = tempfile::tempdir().map_err(|e| format!("cannot create a directory: {e}"))?;
    let read = |path: &Path| {
        std::fs::read(root.join(path)).map_err(|e| format!("{}: {e}", path.display()))
    };
    let write = |path: PathBuf, contents: Vec<u8>| {
        let file = book.path().join(path);
        (file.parent().map_or(Ok(()), std::fs::create_dir_all))
            .and_then(|()| std::fs::write(&file, contents))
            .map_err(|e| format!("{}: {e}", file.display()))
    };

    let pages = read_pages(root)?;
    for link in pages.iter().flat_map(|(page, text)| links(page, text)) {
        write(Path::new("src").join(&link.path), read(&link.path)?)?;
    }
    // Pages link to the contents, so the site has them as a page too.
    let sidebar = format!("{}\n[Contents]({SUMMARY})\n", from_root(&pages[Path::new(SUMMARY)]));
    write("src/SUMMARY.md".into(), sidebar.into())?;
    write("book.toml".into(), read(Path::new("docs/book.toml"))?)?;

    let site = root.join(SITE).display().to_string();
    run(book.path(), &mdbook.display().to_string(), &["build", "--dest-dir", &site])?;

    let index = format!("{SITE}/index.html");
    std::fs::write(root.join(&index), INDEX).map_err(|e| format!("{index}: {e}"))?;
    println!("{index}");
    Ok(())
}

/// Makes the links of the table of contents relative to the repository's root.
fn from_root(summary: &str) -> String {
    summary.replace("](", "](docs/").replace("](docs/../", "](")
}

#[cfg(test)]
mod tests {
    #[test]
    fn table_of_contents_moves_to_the_root() {
        let summary = "- [A](guides/a.md)\n- [B](../B.md)";
        assert_eq!(super::from_root(summary), "- [A](docs/guides/a.md)\n- [B](B.md)");
    }
}
