//! The judge is Docker's bind mount: one directory, which the user and the containers both change.

use super::*;
use synod_base::Rng;

const NAMES: [&str; 8] = ["a", "b", "b-wal", "d", "d/a", "d/e", "d/e/a", ".keep"];

fn file(version: u64) -> Entry {
    Entry { kind: EntryKind::File { size: 1, hash: version.to_string() }, mode: 0o644 }
}

fn directory() -> Entry {
    Entry { kind: EntryKind::Directory, mode: 0o755 }
}

fn tree(files: &[(&str, u64)]) -> Tree {
    let mut tree = Tree::new();
    for (path, version) in files {
        write(&mut tree, path, file(*version));
    }
    tree
}

fn is_within(path: &str, above: &str) -> bool {
    std::path::Path::new(path).starts_with(above)
}

/// `mkdir -p` and `cp`, after `rm -rf` of whatever is in the way.
fn write(tree: &mut Tree, path: &str, entry: Entry) {
    for (at, _) in path.match_indices('/') {
        tree.insert(path[..at].to_owned(), directory());
    }
    if entry.kind != EntryKind::Directory {
        tree.retain(|other, _| !is_within(other, path));
    }
    tree.insert(path.to_owned(), entry);
}

/// Changes a tree at random. No two files ever get the same contents.
fn edit(tree: &mut Tree, rng: &mut Rng) {
    for _ in 0..rng.below(3) {
        let path = NAMES[rng.below(NAMES.len() as u64) as usize];
        match rng.below(5) {
            0 => tree.retain(|other, _| !is_within(other, path)),
            1 if path.starts_with('d') => write(tree, path, directory()),
            _ => write(tree, path, file(rng.next_u64())),
        }
    }
}

/// Repeats the user's changes in Docker's directory, as `git checkout` would.
fn check_out(docker: &mut Tree, base: &Tree, local: &Tree) {
    for (path, entry) in base.iter().rev().filter(|(path, _)| !local.contains_key(*path)) {
        let has_entries = docker.keys().any(|other| other != path && is_within(other, path));
        if !has_entries || entry.kind != EntryKind::Directory {
            docker.retain(|other, _| !is_within(other, path));
        }
    }
    for (path, entry) in local.iter().filter(|(path, entry)| base.get(*path) != Some(entry)) {
        write(docker, path, entry.clone());
    }
}

/// Merges with no more knowledge of the volume than a node gathers.
fn plan(base: &Tree, local: &Tree, volume: &Tree, preferences: &Preferences) -> Merge {
    let paths = paths_to_read(base, local);
    let is_listed = |path: &str| {
        let parent = path.rsplit_once('/').map(|(parent, _)| parent);
        parent.is_some_and(|it| paths.contains(it) && local.get(it) != Some(&directory()))
    };

    let mut seen = volume.clone();
    seen.retain(|path, _| paths.contains(path) || is_listed(path));
    merge(base, local, &seen, preferences)
}

/// Applies changes as strictly as a file system does.
fn apply(volume: &mut Tree, local: &Tree, merge: &Merge) {
    for (path, _) in merge.changes.iter().rev().filter(|(_, change)| **change == Change::Remove) {
        assert!(volume.remove(path).is_some(), "{path} does not exist");
        assert!(!volume.keys().any(|other| is_within(other, path)), "{path} is not empty");
    }
    for (path, change) in &merge.changes {
        match change {
            Change::Put => {
                let parent = path.rsplit_once('/').map(|(parent, _)| volume.get(parent));
                assert!(parent.is_none_or(|it| it == Some(&directory())), "{path} has no parent");
                write(volume, path, local[path].clone());
            }
            Change::SetMode(mode) => volume.get_mut(path).unwrap().mode = *mode,
            Change::Remove => {}
        }
    }
}

fn files(tree: &Tree) -> impl Iterator<Item = (&String, &Entry)> {
    tree.iter().filter(|(_, entry)| entry.kind != EntryKind::Directory)
}

fn prefer(local: &[&str], volume: &[&str]) -> Preferences {
    let owned = |paths: &[&str]| paths.iter().map(|path| (*path).to_owned()).collect();
    Preferences { local: owned(local), volume: owned(volume), unedited: Vec::new() }
}

#[test]
fn container_sees_what_it_sees_under_docker_or_the_deployment_is_refused() {
    let mut merged = 0;
    let mut refused = 0;
    for seed in 0..3_000 {
        let mut rng = Rng::new(seed);
        let mut base = Tree::new();
        edit(&mut base, &mut rng);
        let mut volume = base.clone();

        for _ in 0..6 {
            let mut local = base.clone();
            edit(&mut local, &mut rng);
            edit(&mut volume, &mut rng);
            let mut docker = volume.clone();
            check_out(&mut docker, &base, &local);

            let before = volume.clone();
            let result = plan(&base, &local, &volume, &Preferences::default());
            apply(&mut volume, &local, &result);

            // Even the part that a rollback applies despite conflicts loses none of the container's files.
            for (path, entry) in files(&before).filter(|(path, it)| base.get(*path) != Some(it)) {
                assert_eq!(volume.get(path), Some(entry), "seed {seed}: {path} was lost");
            }

            if result.conflicts.is_empty() {
                assert_eq!(volume, docker, "seed {seed}");
                let again = plan(&base, &local, &volume, &Preferences::default());
                assert_eq!(again, Merge::default(), "seed {seed}: a repeated merge has an effect");
                merged += usize::from(!result.changes.is_empty());
            } else {
                let is_wiped = local.keys().all(|path| path.starts_with('.'));
                assert!(before != base || is_wiped, "seed {seed}: refused without a reason");
                refused += 1;

                // Both ways out work.
                assert_eq!(plan(&base, &local, &before, &prefer(&[], &[""])), Merge::default());
                let forced = plan(&base, &local, &before, &prefer(&[""], &[]));
                assert!(forced.conflicts.is_empty(), "seed {seed}");
                volume = before;
                apply(&mut volume, &local, &forced);
                for (path, entry) in files(&local).filter(|(path, it)| base.get(*path) != Some(it))
                {
                    assert_eq!(volume.get(path), Some(entry), "seed {seed}: {path} is outdated");
                }
            }
            base = local;
        }
    }
    assert!(merged > 5_000 && refused > 1_000, "{merged} merged, {refused} refused");
}

#[test]
fn only_a_file_that_both_have_changed_is_a_conflict() {
    let base = tree(&[("page", 1), ("logo", 1), ("notes", 1)]);
    let local = tree(&[("page", 2), ("logo", 1), ("notes", 2)]);
    let volume = tree(&[("page", 1), ("logo", 3), ("notes", 3), ("upload", 3)]);

    let result = plan(&base, &local, &volume, &Preferences::default());
    assert_eq!(result.changes, [("page".into(), Change::Put)].into());
    assert_eq!(result.conflicts, ["notes".into()].into());

    let kept = plan(&base, &local, &volume, &prefer(&[], &["notes"]));
    assert_eq!(kept, Merge { conflicts: BTreeSet::new(), ..result });
}

#[test]
fn edits_that_were_left_out_return_when_the_user_asks_for_them() {
    let first = tree(&[("page", 1), ("old/page", 1), ("seed", 1), ("kept", 1)]);
    let local = tree(&[("page", 2), ("new/page", 2), ("seed", 1), ("kept", 1)]);
    let mut volume = first.clone();
    write(&mut volume, "seed", file(3));
    let left_out = LeftOut::default().after(&first, &local, &prefer(&[], &[""]));

    let mut take = |left_out: &LeftOut, path: &str| {
        let preferences = prefer(&[path], &[]);
        let base = left_out.reopen(&local, &local, &preferences);
        let result = plan(&base, &local, &volume, &preferences);
        assert_eq!(result.conflicts, BTreeSet::new());
        apply(&mut volume, &local, &result);
        (left_out.after(&local, &local, &preferences), volume.clone())
    };

    // A directory covers only the user's edits, so that the container's database stays.
    let (rest, seen) = take(&left_out, "");
    assert_eq!(seen, tree(&[("page", 2), ("new/page", 2), ("seed", 3), ("kept", 1)]));
    assert!(rest.is_empty());
    assert_eq!(take(&rest, "seed").1, local);
}

#[test]
fn many_edits_that_were_left_out_fit_the_marker() {
    let names = Vec::from_iter((0..500).map(|number| format!("assets/{number}.css")));
    let mut local = tree(&Vec::from_iter(names.iter().map(|name| (name.as_str(), 2))));
    let left_out = LeftOut::default().after(&Tree::new(), &local, &prefer(&[], &["assets"]));
    assert_eq!(serde_json::json!(left_out), serde_json::json!(["assets"]));

    write(&mut local, "seed", file(1));
    assert_eq!(left_out.reopen(&local, &local, &prefer(&[""], &[])), tree(&[("seed", 1)]));
}

#[test]
fn database_and_its_log_change_together() {
    let base = tree(&[("app.db", 1)]);
    let local = tree(&[("app.db", 2)]);
    let mut volume = tree(&[("app.db", 1), ("app.db-wal", 3)]);
    assert_eq!(plan(&base, &local, &volume, &Preferences::default()).conflicts.len(), 1);

    let forced = plan(&base, &local, &volume, &prefer(&["app.db"], &[]));
    apply(&mut volume, &local, &forced);
    assert_eq!(volume, local);

    write(&mut volume, "app.db-wal", file(4));
    let forced = plan(&Tree::new(), &local, &volume, &prefer(&["app.db"], &[]));
    assert_eq!(forced.changes, [("app.db-wal".into(), Change::Remove)].into());
}

#[test]
fn checkout_without_the_data_deletes_nothing_unasked() {
    let base = tree(&[(".gitkeep", 1), ("photo", 1)]);
    let local = tree(&[(".gitkeep", 1)]);

    let result = plan(&base, &local, &base, &Preferences::default());
    assert_eq!(result, Merge { conflicts: ["photo".into()].into(), ..Merge::default() });
}

#[test]
fn new_mode_reaches_a_file_that_the_container_has_written() {
    let base = tree(&[("run", 1)]);
    let local = Tree::from([("run".into(), Entry { mode: 0o755, ..file(1) })]);

    let result = plan(&base, &local, &tree(&[("run", 2)]), &Preferences::default());
    assert_eq!(result.changes, [("run".into(), Change::SetMode(0o755))].into());
}

fn release(revision: u64) -> ProjectFiles {
    let content = Content { fingerprint: revision.to_string(), ..Content::default() };
    let follows = Some(revision - 1).filter(|follows| *follows > 0);
    let preferences = prefer(&["a"], &[]);
    ProjectFiles { content: Some(content), revision, follows, preferences, ..Default::default() }
}

/// Starts a container. Returns whether a merge has happened, and if so whether it was strict.
fn start(marker: &mut Option<Marker>, job: u32, files: &ProjectFiles) -> Option<bool> {
    let step = files.step(marker.as_ref(), job, false);
    if step != Step::Leave {
        *marker = Some(files.next_marker(marker.as_ref(), job));
    }

    let Step::Merge { preferences, is_strict, .. } = step else { return None };
    assert_eq!(preferences.local.is_empty(), !is_strict);
    Some(is_strict)
}

#[test]
fn updates_and_rollbacks_merge_and_restarts_do_not() {
    let [web, worker] = [1, 2];
    let marker = &mut None;
    assert_eq!(start(marker, web, &release(1)), None);
    assert_eq!(start(marker, worker, &release(1)), None);

    assert_eq!(start(marker, web, &release(2)), Some(true));
    assert_eq!(start(marker, web, &release(2)), None);
    assert_eq!(start(marker, worker, &release(1)), None, "it waits for its update");
    assert_eq!(start(marker, worker, &release(2)), None);

    assert_eq!(start(marker, worker, &release(1)), Some(false), "a rollback");
    assert_eq!(start(marker, web, &release(2)), None, "it waits for its rollback");
    assert_eq!(start(marker, web, &release(1)), None);
    assert_eq!(start(marker, web, &release(3)), Some(true));
}

#[test]
fn restored_data_catches_up_and_imported_data_stays() {
    let restored = &mut Some(release(1).next_marker(None, 1));
    assert_eq!(start(restored, 1, &release(3)), Some(false));

    let imported = &mut None;
    assert_eq!(start(imported, 1, &release(3)), None);
    assert_eq!(start(imported, 1, &release(4)), Some(true));
}
