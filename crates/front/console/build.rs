//! Lists the files in `pages`, which the binary embeds.

use std::path::Path;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed=pages");
    let mut entries = Vec::new();
    for file in std::fs::read_dir("pages")? {
        let name = file?.file_name().to_string_lossy().into_owned();
        // Editors leave other files there.
        let is_page = matches!(name.rsplit('.').next(), Some("html" | "css" | "js"));
        if is_page && !name.starts_with('.') {
            let path = format!("concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/pages/\", {name:?})");
            entries.push(format!("({name:?}, include_bytes!({path}))"));
        }
    }
    entries.sort();
    let list = Path::new(&std::env::var("OUT_DIR")?).join("files.rs");
    Ok(std::fs::write(list, format!("&[{}]", entries.join(",\n")))?)
}
