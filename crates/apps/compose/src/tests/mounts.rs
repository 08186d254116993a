//! Follows each kind of mount from the Compose file to a container, through restarts and deployments.
//!
//! The judge is a model of Docker Compose, in which a mount is one place that outlives its containers. The
//! tests of `synod_oci::project_files` cover nested directories.

use super::directories::stored;
use crate::{Edits, Input, PathKind, Project, add_image_volumes};
use std::collections::{BTreeMap, BTreeSet};
use synod_base::Rng;
use synod_jobs_records::{Job, JobRecord, JobSnapshot, VolumeRecord};
use synod_oci::Content;
use synod_oci::project_files::{
    Change, Comparison, Entry, EntryKind, Marker, Merge, Preferences, Proposal, Step, Tree, merge,
};

const TARGET: &str = "/mount";
/// The name of the mount's source, and so of a single file in its volume.
const SOURCE: &str = "source";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Kind {
    File,
    EmptyFile,
    Directory,
    EmptyDirectory,
    ReadOnlyFile,
    ReadOnlyDirectory,
    Named,
    Anonymous,
    OfImage,
}

impl Kind {
    const ALL: [Kind; 9] = [
        Kind::File,
        Kind::EmptyFile,
        Kind::Directory,
        Kind::EmptyDirectory,
        Kind::ReadOnlyFile,
        Kind::ReadOnlyDirectory,
        Kind::Named,
        Kind::Anonymous,
        Kind::OfImage,
    ];

    fn is_file(self) -> bool {
        matches!(self, Kind::File | Kind::EmptyFile | Kind::ReadOnlyFile)
    }

    fn is_read_only(self) -> bool {
        matches!(self, Kind::ReadOnlyFile | Kind::ReadOnlyDirectory)
    }

    fn is_bind(self) -> bool {
        !matches!(self, Kind::Named | Kind::Anonymous | Kind::OfImage)
    }

    fn entry(self) -> String {
        match self {
            Kind::Named => format!("'data:{TARGET}'"),
            Kind::Anonymous => TARGET.into(),
            Kind::OfImage => String::new(),
            _ if self.is_read_only() => format!("'./{SOURCE}:{TARGET}:ro'"),
            _ => format!("'./{SOURCE}:{TARGET}'"),
        }
    }

    fn first_files(self) -> Tree {
        match self {
            Kind::EmptyFile => Tree::from([(SOURCE.into(), file(0))]),
            Kind::File | Kind::ReadOnlyFile => Tree::from([(SOURCE.into(), file(1))]),
            Kind::Directory | Kind::ReadOnlyDirectory => {
                Tree::from([("a".into(), file(1)), ("b".into(), file(2))])
            }
            _ => Tree::new(),
        }
    }

    /// Returns a path, and its new entry or `None` for its deletion.
    fn random_change(self, rng: &mut Rng) -> (String, Option<Entry>) {
        let name = if self.is_file() { SOURCE } else { ["a", "b", "c"][rng.below(3) as usize] };
        let is_kept = self.is_file() || rng.below(4) > 0;
        (name.into(), is_kept.then(|| file(rng.next_u64())))
    }
}

fn file(size: u64) -> Entry {
    Entry { kind: EntryKind::File { size, hash: String::new() }, mode: 0o644 }
}

fn change(tree: &mut Tree, (path, entry): &(String, Option<Entry>)) {
    match entry {
        Some(entry) => tree.insert(path.clone(), entry.clone()),
        None => tree.remove(path),
    };
}

/// The user's computer, and a cluster with one node.
struct World {
    kind: Kind,
    is_one_off: bool,
    local: Tree,
    view: JobSnapshot,
    archives: BTreeMap<String, Tree>,
    /// The files and the marker of each volume.
    volumes: BTreeMap<String, (Tree, Option<Marker>)>,
    /// What the running container has at the mount, if that is no volume.
    layer: Tree,
}

impl World {
    fn new(kind: Kind, is_one_off: bool) -> World {
        World {
            kind,
            is_one_off,
            local: kind.first_files(),
            view: JobSnapshot::default(),
            archives: BTreeMap::new(),
            volumes: BTreeMap::new(),
            layer: Tree::new(),
        }
    }

    fn read(&self) -> Project {
        let condition = if self.is_one_off { "completed_successfully" } else { "started" };
        let text = format!(
            "services:\n  app: {{ image: app, volumes: [{}] }}\n  \
             web: {{ image: web, depends_on: {{ app: {{ condition: service_{condition} }} }} }}\n\
             volumes: {{ data: }}",
            self.kind.entry()
        );
        let kind = match self.kind.is_file() {
            true => PathKind::File,
            false if self.local.is_empty() => PathKind::Empty,
            false => PathKind::Directory,
        };

        crate::read(&Input {
            files: &[("compose.yaml".into(), text)],
            directory: "/shop",
            project_name: None,
            profiles: &[],
            environment: &Default::default(),
            env_files: &[],
            read_file: &|_| Ok(None),
            path_kind: &|_| kind,
        })
    }

    fn archive(&self, content: Option<&Content>) -> Tree {
        content.map(|content| self.archives[&content.fingerprint].clone()).unwrap_or_default()
    }

    fn compare(&self, volume: &str, Proposal { files, tree, .. }: &Proposal) -> Comparison {
        let (found, marker) = self.volumes[volume].clone();
        let base = self.archive(marker.as_ref().map_or(&files.seed, |it| &it.content).as_ref());
        let base =
            marker.clone().unwrap_or_default().left_out.reopen(&base, tree, &files.preferences);
        Comparison { merge: merge(&base, tree, &found, &files.preferences), marker }
    }

    /// Returns whether the file was accepted.
    fn deploy(&mut self, preferences: &Preferences) -> bool {
        let mut project = self.read();
        project.carry_over(&self.view);

        let content = Content { fingerprint: format!("{:?}", self.local), ..Content::default() };
        self.archives.insert(content.fingerprint.clone(), self.local.clone());
        project.services[0].set_content(TARGET, &content, &self.view);

        for volume in &project.bind_volumes(&self.view) {
            if !self.volumes.contains_key(&volume.name) {
                project.deploy_files(volume, None, &self.view);
                continue;
            }

            let edits = Edits {
                volume,
                argument: SOURCE.into(),
                preferences: preferences.clone(),
                touched: BTreeSet::new(),
                tree: self.local.clone(),
                listing: Default::default(),
            };
            let mut answers = Vec::new();
            while let Some(proposal) = project.apply_edits(&edits, &answers, &self.view) {
                answers.push(Ok(self.compare(&volume.name, &proposal)));
            }
        }

        let declared = Vec::from_iter((self.kind == Kind::OfImage).then(|| TARGET.to_owned()));
        add_image_volumes(&mut project, &[("app".into(), declared)].into(), &self.view);
        if !project.findings.refused.is_empty() {
            return false;
        }

        let job = project.services.remove(0).job;
        assert_eq!((job.is_service, job.validate()), (!self.is_one_off, Ok(())));
        let is_changed = self.view.record(&job.name).is_none_or(|record| record.job != job);
        self.view.jobs.insert(job.name.clone(), stored(JobRecord { job, ..JobRecord::default() }));
        if is_changed {
            self.start();
        }
        true
    }

    fn job(&self) -> &Job {
        &self.view.jobs["shop-app"].record.job
    }

    /// Starts a new container, as a restart or another run does.
    fn start(&mut self) {
        let job = self.job().clone();
        let mount = job.mount_at(TARGET);
        let local = self.archive(mount.and_then(|mount| mount.content()));
        let Some(volume) = job.volumes.first() else {
            self.layer = local;
            return;
        };

        let record = VolumeRecord { initialized: true, ..VolumeRecord::default() };
        self.view.volumes.insert(volume.key(0), stored(record));
        let (mut found, mut marker) = self.volumes.remove(&volume.name).unwrap_or_default();

        if let Some(files) = mount.and_then(|mount| mount.project_files()) {
            if found.is_empty() && marker.is_none() && files.fills_empty_volume() {
                found = local.clone();
            }

            let step = files.step(marker.as_ref(), 0, found.is_empty());
            let mut next = files.next_marker(marker.as_ref(), 0);
            if let Step::Merge { base, preferences, .. } = &step {
                let base = self.archive(base.as_ref());
                let reopened = next.left_out.reopen(&base, &local, preferences);
                next.left_out = next.left_out.after(&base, &local, preferences);

                let Merge { changes, conflicts } = merge(&reopened, &local, &found, preferences);
                assert_eq!(conflicts, BTreeSet::new(), "the deployment has missed a conflict");
                for (path, what) in changes {
                    let entry = (what != Change::Remove).then(|| local[&path].clone());
                    change(&mut found, &(path, entry));
                }
            }
            marker = if step == Step::Leave { marker } else { Some(next) };
        }
        self.volumes.insert(volume.name.clone(), (found, marker));
    }

    /// Returns what the container has at the mount.
    fn seen(&mut self) -> &mut Tree {
        match self.job().volumes.first().map(|volume| volume.name.clone()) {
            Some(name) => &mut self.volumes.get_mut(&name).unwrap().0,
            None => &mut self.layer,
        }
    }
}

/// Plays a history, and returns the numbers of accepted and refused deployments.
fn play(kind: Kind, is_one_off: bool, seed: u64) -> (u32, u32) {
    let case = format!("{kind:?}, is_one_off={is_one_off}, seed {seed}");
    let mut rng = Rng::new(seed);
    let mut world = World::new(kind, is_one_off);
    let mut docker = kind.first_files();
    assert!(world.deploy(&Preferences::default()), "{case}");

    let (mut accepted, mut refused) = (0, 0);
    let mut written = BTreeSet::new();
    for _ in 0..6 {
        if !kind.is_read_only() && rng.below(2) == 0 {
            let write = kind.random_change(&mut rng);
            change(&mut docker, &write);
            change(world.seen(), &write);
            written.insert(write.0);
        }

        world.start();
        assert_eq!(*world.seen(), docker, "{case}: after a restart");

        // Under Docker, the user may also delete a container's file, which the checkout does not have here.
        let before = docker.clone();
        let edit = kind.random_change(&mut rng);
        if kind.is_bind() && rng.below(2) == 0 && world.local.get(&edit.0) != edit.1.as_ref() {
            change(&mut world.local, &edit);
            change(&mut docker, &edit);
        }

        if world.deploy(&Preferences::default()) {
            accepted += 1;
            assert_eq!(*world.seen(), docker, "{case}: after a deployment");
            continue;
        }

        refused += 1;
        assert!(
            written.contains(&edit.0) || world.local.is_empty(),
            "{case}: refused without a reason"
        );
        assert_eq!(*world.seen(), before, "{case}: after a refusal");
        if kind.is_read_only() {
            break;
        }

        // The edit may be left out first, and still arrives in the end.
        let everything = vec![String::new()];
        if rng.below(2) == 0 {
            let keep = Preferences { volume: everything.clone(), ..Preferences::default() };
            assert!(world.deploy(&keep) && world.deploy(&Preferences::default()), "{case}");
            assert_eq!(*world.seen(), before, "{case}: after --prefer-volume");
        }
        assert!(
            world.deploy(&Preferences { local: everything, ..Preferences::default() }),
            "{case}"
        );
        assert_eq!(*world.seen(), docker, "{case}: after --prefer-local");
    }
    (accepted, refused)
}

#[test]
fn each_kind_of_mount_shows_what_it_shows_under_docker_or_is_refused() {
    for kind in Kind::ALL {
        for is_one_off in [false, true] {
            let counts = (0..60).map(|seed| play(kind, is_one_off, seed));
            let (accepted, refused) =
                counts.fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1));

            let can_conflict = kind.is_bind() && !kind.is_read_only();
            assert!(accepted > 150, "{kind:?}: only {accepted} deployments were accepted");
            assert!(refused > 10 || !can_conflict, "{kind:?}: only {refused} were refused");
        }
    }
}

#[test]
fn directory_that_is_not_uploaded_deploys_unless_it_has_edits() {
    let mut world = World::new(Kind::Directory, false);
    assert!(world.deploy(&Preferences::default()));

    let refusals = |touched: &[(&str, u64)], local: &[&str]| {
        let mut project = world.read();
        let name = project.directories().remove(0).volume;
        project.expect_volume(&name);

        let tree =
            Tree::from_iter(touched.iter().map(|(path, size)| ((*path).into(), file(*size))));
        let local = local.iter().map(|path| (*path).to_owned()).collect();
        let edits = Edits {
            volume: &project.bind_volumes(&world.view).remove(0),
            argument: SOURCE.into(),
            preferences: Preferences { local, ..Preferences::default() },
            touched: tree.keys().cloned().collect(),
            tree,
            listing: Default::default(),
        };

        let mut answers = Vec::new();
        while let Some(asked) = project.apply_edits(&edits, &answers, &world.view) {
            let found = &world.volumes[&name].0;
            let merge = merge(&Tree::new(), &asked.tree, found, &asked.files.preferences);
            answers.push(Ok(Comparison { marker: None, merge }));
        }
        String::from_iter(project.findings.refused.into_iter().map(|finding| finding.message))
    };

    assert_eq!(refusals(&[], &[]), "");
    assert_eq!(refusals(&[("a", 1)], &[]), "", "a file with a new time has the volume's contents");
    assert!(refusals(&[("a", 7)], &[]).contains("your changes to a cannot be merged"));
    assert!(refusals(&[], &["a"]).contains("--prefer-local cannot apply"));
}
