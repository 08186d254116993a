//! `synod image`: lists and removes the images of the cluster's registry.

use super::{compose, ready};
use crate::CliResult;
use crate::client::ConnectArgs;
use crate::object::combine_failures;
use clap::{Args, Subcommand};
use serde_json::json;
use std::time::Duration;
use synod_cli_base::note;
use synod_formats::{format_bytes, format_timestamp};
use synod_jobs_client::now_ms;
use synod_jobs_records::Registry;
use synod_s3_client::inventory::{Provenance, StoredImage};

/// The digits of a digest that a table shows.
const SHORT_DIGITS: usize = 12;

/// Arguments of `synod image`.
#[derive(Args)]
pub struct ImageArgs {
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(subcommand)]
    command: ImageCommand,
}

#[derive(Subcommand)]
enum ImageCommand {
    /// List the images, and the jobs and releases that use them
    List,
    /// Remove images that no job or release uses
    Remove {
        /// Images, such as shop:1.8
        #[arg(required = true, value_name = "IMAGE")]
        names: Vec<String>,
    },
    /// Remove all unused images that deployments have built or pulled. Pushed images stay
    Prune {
        /// Keep younger images, which a deployment may be about to use
        #[arg(long, default_value = "1h", value_parser = humantime::parse_duration, value_name = "DURATION")]
        older_than: Duration,
        /// List the images without removing them
        #[arg(long)]
        dry_run: bool,
    },
}

impl ImageArgs {
    /// Runs `synod image`.
    pub fn run(self) -> CliResult {
        crate::runtime()?.block_on(async {
            let connect = &self.connect;
            let jobs = ready::connect(connect).await?;
            let registry = compose::find_registry(&jobs, connect.time_limit()).await?;
            let mut images = registry.list().await?;

            match &self.command {
                ImageCommand::List => {
                    let headings =
                        ["REPOSITORY", "TAG", "DIGEST", "SIZE", "SOURCE", "STORED", "USED BY"];
                    connect.print_list(&images, |image| json!(image), headings, row);
                    Ok(())
                }
                ImageCommand::Remove { names } => {
                    let chosen = names.iter().map(|name| check_removal(&registry, &images, name));
                    let chosen = chosen.collect::<CliResult<Vec<String>>>();
                    let chosen =
                        chosen.map_err(|reason| format!("nothing was removed: {reason}"))?;
                    images.retain(|image| chosen.contains(&image.name()));
                    remove(connect, &registry, &images, false).await
                }
                ImageCommand::Prune { older_than, dry_run } => {
                    keep_prunable(&mut images, *older_than);
                    remove(connect, &registry, &images, *dry_run).await
                }
            }
        })
    }
}

fn describe_users(image: &StoredImage) -> String {
    Vec::from_iter(image.used_by.iter().map(String::as_str)).join(", ")
}

fn row(image: &StoredImage) -> [String; 7] {
    [
        image.repository.clone(),
        image.tag.as_deref().unwrap_or("-").to_owned(),
        image
            .digest
            .as_ref()
            .map_or("unreadable", |digest| &digest.hex()[..SHORT_DIGITS])
            .to_owned(),
        image.bytes.map_or("-".to_owned(), format_bytes),
        image.provenance.as_ref().map_or("-", Provenance::name).to_owned(),
        format_timestamp(image.stored_ms),
        if image.is_unused() { "unused".to_owned() } else { describe_users(image) },
    ]
}

/// Returns the stored name of an image that may be removed.
fn check_removal(registry: &Registry, images: &[StoredImage], name: &str) -> CliResult<String> {
    let find = |name: &str| images.iter().find(|image| image.tag.is_some() && image.name() == name);
    let image = match find(name) {
        Some(image) => Some(image),
        None => {
            let (repository, tag) = registry.stored_name(name)?;
            find(&format!("{repository}:{tag}"))
        }
    };

    let image = image.ok_or_else(|| format!("there is no image {name}; see `synod image list`"))?;
    match image.used_by.is_empty() {
        true => Ok(image.name()),
        false => Err(format!("{name} is used by {}", describe_users(image))),
    }
}

fn keep_prunable(images: &mut Vec<StoredImage>, age_min: Duration) {
    images.retain(|image| image.is_unused() && image.is_replaceable());
    let unused = images.len();

    images
        .retain(|image| Duration::from_millis(now_ms().saturating_sub(image.stored_ms)) >= age_min);
    if images.len() < unused {
        let young = crate::count((unused - images.len()) as u64, "young image");
        note(&format!("keeping {young}; --older-than 0s removes all unused ones"));
    }
}

async fn remove(
    connect: &ConnectArgs,
    registry: &Registry,
    images: &[StoredImage],
    dry_run: bool,
) -> CliResult {
    let mut failures = Vec::new();
    for image in images {
        let Some(tag) = &image.tag else { continue };
        let name = image.name();
        let repository = registry.repository(&image.repository)?;
        if !dry_run && let Err(reason) = repository.remove_unused(tag, image.revision).await {
            failures.push(format!("{name}: {reason}"));
            continue;
        }

        let state = if dry_run { "would be removed" } else { "removed" };
        let object = json!({ "image": name, "digest": image.digest, "removed": !dry_run });
        connect.print(object, format!("{name}: {state}"));
    }

    if images.is_empty() {
        note("there is nothing to remove");
    } else if !dry_run && failures.len() < images.len() {
        note("the registry frees the space after a day");
    }
    combine_failures(failures.into_iter())
}
