//! Decides what a deployment does with the user's edits to a writable bind mount whose volume has data.
//!
//! **Invariant**: each edit is deployed, refused, or left out at the user's request.
//!
//! Only the volume's node can compare files. The caller relays each question, and then asks again with all
//! answers so far. Nothing is changed until the last one.

use crate::{BindVolume, Project};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use synod_jobs_records::JobSnapshot;
use synod_oci::project_files::{
    Change, Comparison, Listing, Marker, Merge, Preferences, ProjectFiles, Proposal, Tree,
    has_same_files,
};

/// The files that a message names.
const NAMES_MAX: usize = 5;
/// The conflicts that advice names one by one.
const ADVISED_MAX: usize = 20;
/// The paths that a job's spec may list as unedited.
const UNEDITED_MAX: usize = 500;

/// What the user's computer has for a volume.
#[derive(Clone, Debug)]
pub struct Edits<'a> {
    pub volume: &'a BindVolume,
    /// The mount's source, as the user would type it.
    pub argument: PathBuf,
    pub preferences: Preferences,
    /// The files that have changed since [`BindVolume::filled_ms`], if [`BindVolume::needs_times`].
    pub touched: BTreeSet<String>,
    /// The mount's entries. Of a directory that is not uploaded, only the touched files.
    pub tree: Tree,
    /// The directories in which the user may have deleted something that no merge would notice.
    pub listing: Listing,
}

/// A node's comparison, or why it has failed.
pub type Answer = Result<Comparison, String>;

enum Decision {
    /// The jobs keep the files that they carry.
    Keep,
    /// The jobs carry the project's files already.
    Repeat,
    Merge {
        files: Box<ProjectFiles>,
        marker: Option<Box<Marker>>,
        merge: Merge,
        left_out: BTreeSet<String>,
    },
}

enum Interruption {
    Ask(Box<Proposal>),
    Refuse(String),
}

impl From<String> for Interruption {
    fn from(reason: String) -> Interruption {
        Interruption::Refuse(reason)
    }
}

/// Hands out the answers in the order of their questions.
struct Answers<'a>(std::slice::Iter<'a, Answer>);

impl Answers<'_> {
    fn to(&mut self, proposal: &Proposal) -> Result<Answer, Interruption> {
        self.0.next().cloned().ok_or_else(|| Interruption::Ask(Box::new(proposal.clone())))
    }
}

fn list<'a>(paths: impl IntoIterator<Item = &'a String>) -> String {
    let paths = Vec::from_iter(paths.into_iter().map(String::as_str));
    match paths.split_at_checked(NAMES_MAX) {
        Some((named, rest @ [_, ..])) => format!("{} and {} more", named.join(", "), rest.len()),
        _ => paths.join(", "),
    }
}

impl Project {
    /// Gives the jobs the files for a volume, or refuses the edits. Returns the next question instead, if
    /// that needs more answers.
    pub fn apply_edits(
        &mut self,
        edits: &Edits<'_>,
        answers: &[Answer],
        view: &JobSnapshot,
    ) -> Option<Proposal> {
        let volume = edits.volume;
        let answers = &mut Answers(answers.iter());
        let decision = edits.refuse_deletions(answers).and_then(|()| match volume.proposal() {
            Some(files) => edits.decide(files, answers),
            None => edits.decide_without_upload(answers),
        });

        match decision {
            Err(Interruption::Ask(proposal)) => return Some(*proposal),
            Err(Interruption::Refuse(reason)) => self.findings.refuse(&volume.source, reason),
            Ok(Decision::Keep) => self.keep_files(volume, view),
            Ok(Decision::Repeat) => self.deploy_files(volume, None, view),
            Ok(Decision::Merge { files, marker, merge, left_out }) => {
                self.deploy_files(volume, Some((&*files, marker.as_deref(), &merge)), view);
                self.report_merge(volume, &merge, &left_out);
            }
        }
        None
    }

    fn report_merge(&mut self, volume: &BindVolume, merge: &Merge, left_out: &BTreeSet<String>) {
        if !left_out.is_empty() {
            let message = format!(
                "the deployment leaves out your changes to {}; --prefer-local brings them later",
                list(left_out)
            );
            self.findings.ignore(&volume.source, message);
        }

        for (verb, is_removal) in [("updates", false), ("deletes", true)] {
            let changes = merge.changes.iter();
            let changes = changes.filter(|(_, change)| (**change == Change::Remove) == is_removal);
            let names = list(changes.map(|(path, _)| path));
            if !names.is_empty() {
                let message = format!("the deployment {verb} {names} in volume {}", volume.name);
                self.findings.ignore(&volume.source, message);
            }
        }
    }
}

impl Edits<'_> {
    /// Refuses the deletions that no merge applies. Times are too weak a proof to delete the volume's files.
    fn refuse_deletions(&self, answers: &mut Answers<'_>) -> Result<(), Interruption> {
        if self.listing.directories.is_empty() {
            return Ok(());
        }

        let files = ProjectFiles { preferences: self.preferences.clone(), ..Default::default() };
        let listing = Some(self.listing.clone());
        let proposal = Proposal { files, tree: Tree::new(), is_partial: true, listing };
        let deleted = answers.to(&proposal)??.merge.changes;
        if deleted.is_empty() {
            return Ok(());
        }

        let places = match deleted.len() {
            ..=ADVISED_MAX => Vec::from_iter(deleted.keys().map(String::as_str)),
            _ => vec![""],
        };
        let flags = places.iter().map(|it| format!("--prefer-volume {}", self.argument_of(it)));
        Err(Interruption::Refuse(format!(
            "volume {} still has {}, which the directory here no longer has. Deletions cannot be merged \
             into a volume that was streamed, imported or adopted, or whose directory exceeds 256 MiB. \
             Delete the files with `synod exec`, or keep them: {}",
            self.volume.name,
            list(deleted.keys()),
            Vec::from_iter(flags).join(" ")
        )))
    }

    fn decide(
        &self,
        files: ProjectFiles,
        answers: &mut Answers<'_>,
    ) -> Result<Decision, Interruption> {
        let volume = self.volume;
        let asked = &self.preferences;
        let is_untouched = self.touched.is_empty() && asked.local.is_empty();

        // Docker's container may have written to the local file after its upload.
        if volume.is_adopted_file() && is_untouched {
            return Ok(Decision::Keep);
        }

        let content = files.content.clone();
        let is_deployed =
            |files: &ProjectFiles| has_same_files(files.content.as_ref(), content.as_ref());
        let is_repeated = asked.local.is_empty()
            && !volume.deployed.is_empty()
            && volume.deployed.iter().all(is_deployed);

        let files = ProjectFiles { preferences: asked.clone(), ..files };
        let mut proposal = Proposal { files, tree: self.tree.clone(), ..Proposal::default() };
        let mut comparison = match answers.to(&proposal)? {
            Ok(comparison) => comparison,
            // A machine that is down must not hold up a deployment that has nothing for its volume.
            Err(_) if volume.lacks_base() && is_untouched => return Ok(Decision::Keep),
            Err(_) if is_repeated => return Ok(Decision::Repeat),
            Err(reason) => return Err(reason.into()),
        };

        let preferences = &mut proposal.files.preferences;
        if volume.lacks_base() && comparison.marker.is_none() {
            let (edited, unedited) = self.divide(&comparison.merge);
            if edited.is_empty() && asked.is_empty() {
                return Ok(Decision::Keep);
            }
            if unedited.len() > UNEDITED_MAX {
                let cause = "the volume was filled without a deployment, and its containers have changed too many files since";
                return self.refuse_unless_empty(&edited, cause);
            }
            preferences.unedited = unedited;
        } else if let Some(pending) = volume.pending(comparison.marker.as_ref()) {
            // The user's decisions stand until a container has started with them.
            if asked.is_empty() && is_deployed(pending) {
                preferences.clone_from(&pending.preferences);
            } else if comparison.marker.is_none() {
                preferences.unedited.clone_from(&pending.preferences.unedited);
            }
        }
        if proposal.files.preferences != *asked {
            comparison = answers.to(&proposal)??;
        }

        let Comparison { marker, merge } = comparison;
        if !merge.conflicts.is_empty() {
            return Err(self.describe_conflicts(&proposal.files, &merge.conflicts).into());
        }
        if let Some(path) = merge.changes.keys().find(|path| path.contains('\u{fffd}')) {
            let reason = format!("{path} cannot be updated, because its name is not UTF-8");
            return Err(format!("{reason}: rename it").into());
        }

        let left_out = self.left_out(&proposal, &merge, answers)?;
        let files = Box::new(proposal.files);
        Ok(Decision::Merge { files, marker: marker.map(Box::new), merge, left_out })
    }

    /// Divides the differences from a volume without a base into the user's and the containers'.
    fn divide(&self, Merge { changes, conflicts }: &Merge) -> (Vec<String>, Vec<String>) {
        let edited = || self.touched.iter().chain(&self.preferences.local);
        let is_edited = |path: &String| edited().any(|file| Path::new(file).starts_with(path));
        changes.keys().chain(conflicts).cloned().partition(is_edited)
    }

    /// Returns the edits that `merge` lacks because the user prefers the volume's files.
    fn left_out(
        &self,
        proposal: &Proposal,
        merge: &Merge,
        answers: &mut Answers<'_>,
    ) -> Result<BTreeSet<String>, Interruption> {
        if self.preferences.volume.is_empty() {
            return Ok(BTreeSet::new());
        }

        let mut whole = proposal.clone();
        whole.files.preferences.volume.clear();
        let Merge { changes, conflicts } = answers.to(&whole)??.merge;

        let edited = changes.into_keys().chain(conflicts);
        Ok(edited.filter(|path| !merge.changes.contains_key(path)).collect())
    }

    /// Refuses the edits in a directory that is not uploaded, unless its volume has them.
    fn decide_without_upload(&self, answers: &mut Answers<'_>) -> Result<Decision, Interruption> {
        let cause = "the directory is not uploaded: it exceeds 256 MiB, has special files, or has no mount of its own";
        if !self.preferences.local.is_empty() {
            let advice = "Copy the files with `synod cp`";
            return Err(format!("--prefer-local cannot apply, because {cause}. {advice}").into());
        }
        if self.tree.is_empty() {
            return Ok(Decision::Keep);
        }

        let files = ProjectFiles { preferences: self.preferences.clone(), ..Default::default() };
        let proposal = Proposal { files, tree: self.tree.clone(), is_partial: true, listing: None };
        let Merge { changes, conflicts } = answers.to(&proposal)??.merge;
        self.refuse_unless_empty(&Vec::from_iter(changes.into_keys().chain(conflicts)), cause)
    }

    fn refuse_unless_empty(
        &self,
        edited: &[String],
        cause: &str,
    ) -> Result<Decision, Interruption> {
        if edited.is_empty() && self.preferences.local.is_empty() {
            return Ok(Decision::Keep);
        }

        Err(Interruption::Refuse(format!(
            "your changes to {} cannot be merged into volume {}, because {cause}. Copy them with \
             `synod cp`, or deploy without them: --prefer-volume {}",
            list(edited.iter().chain(&self.preferences.local)),
            self.volume.name,
            self.argument_of("")
        )))
    }

    /// Returns a path in the mount as the user would type it.
    pub fn argument_of(&self, place: &str) -> String {
        let mut path = self.argument.clone();
        path.extend(Some(place).filter(|place| !place.is_empty()));
        synod_advice::quote_path(&path)
    }

    fn describe_conflicts(&self, files: &ProjectFiles, conflicts: &BTreeSet<String>) -> String {
        let volume = &self.volume.name;
        let names = list(conflicts);

        if self.tree.keys().all(|name| name.starts_with('.')) && files.file.is_none() {
            let path = self.argument_of("");
            return format!(
                "the directory is missing or empty here, but volume {volume} has {names}. To keep the \
                 volume's files, pass --prefer-volume {path}; to delete them, pass --prefer-local {path}"
            );
        }

        // Advising their directory instead would also leave out the edits that have no conflict.
        let flags = |flag: &str| {
            let places: Vec<&str> = match &files.file {
                Some(_) => vec![""],
                None if conflicts.len() > ADVISED_MAX => {
                    return format!(
                        "{flag} with each file, or with a directory for all files in it"
                    );
                }
                None => conflicts.iter().map(String::as_str).collect(),
            };
            let with_flag = |place| format!("{flag} {}", self.argument_of(place));
            Vec::from_iter(places.into_iter().map(with_flag)).join(" ")
        };
        format!(
            "both you and a container have changed {names} in volume {volume}. To keep the container's \
             version, pass {}; to replace it with yours, pass {}. `synod cp` fetches the container's version",
            flags("--prefer-volume"),
            flags("--prefer-local")
        )
    }
}
