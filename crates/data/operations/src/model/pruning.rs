//! Chooses the orphans that `synod volume prune` deletes.
//!
//! **Invariant**: an orphan goes only if its volume has other usable data. One whose data is known to be
//! in no other place goes only if the user asks for that too.

use synod_jobs_records::volumes::postgres_major::former_major;
use synod_jobs_records::{JobSnapshot, VolumeId};
use synod_jobs_rules::volumes::orphans::check_orphan_removal;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Standing {
    /// A restore or a move has replaced it.
    Replaced,
    /// Why it may be the only copy of something.
    Unique(String),
    /// Why it cannot be deleted.
    Needed(String),
}

pub fn standing(view: &JobSnapshot, node: &str, orphan: &VolumeId) -> Standing {
    if let Err(reason) = check_orphan_removal(view, node, orphan) {
        return Standing::Needed(reason);
    }
    let current = &view.volumes[&orphan.key()].record;
    let former = former_major(&view.volumes, &orphan.name);

    let reason = if let Some(former) = former.filter(|former| former.directory.id == *orphan) {
        format!("it is the only data of PostgreSQL {}", former.major)
    } else if current.last_failover.as_ref().is_some_and(|past| past.orphan_ms == orphan.created_ms)
    {
        "it has the writes that a failover has lost".to_owned()
    } else if orphan.created_ms > current.created_ms {
        "it is newer than the volume, or a running operation's copy".to_owned()
    } else if current.data_id() > orphan.created_ms && current.loaded_from.is_empty() {
        "the volume's data is no copy or backup of it".to_owned()
    } else {
        return Standing::Replaced;
    };
    Standing::Unique(reason)
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs_records::volumes::postgres_major::FormerMajor;
    use synod_jobs_records::volumes::sequence_state::Directory;
    use synod_jobs_records::{NodeOffer, Stored, VolumeRecord};

    fn stored<T>(record: T) -> Stored<T> {
        Stored { record, created: 1, modified: 1, session: 0 }
    }

    fn orphan() -> VolumeId {
        VolumeId { name: "db".into(), instance: 0, created_ms: 5 }
    }

    /// Judges the orphan of a volume that was restored, and then changed.
    fn after(change: fn(&mut VolumeRecord)) -> Standing {
        let mut record = VolumeRecord {
            node: "a".into(),
            created_ms: 9,
            origin_ms: 5,
            initialized: true,
            ..VolumeRecord::default()
        };
        change(&mut record);

        let mut view = JobSnapshot::default();
        view.volumes.insert(orphan().key(), stored(record));
        let offer = NodeOffer { missing_volumes: Some(Vec::new()), ..NodeOffer::default() };
        view.offers.insert("a".into(), stored(offer));
        standing(&view, "a", &orphan())
    }

    #[test]
    fn only_replaced_data_goes_unasked() {
        assert_eq!(after(|_| ()), Standing::Replaced);
        assert_eq!(
            after(|it| (it.origin_ms, it.loaded_from) = (0, "backup".into())),
            Standing::Replaced
        );

        assert!(matches!(after(|it| it.node = "down".into()), Standing::Needed(_)));
        assert!(matches!(after(|it| it.origin_ms = 0), Standing::Unique(_)));
        assert!(matches!(after(|it| it.created_ms = 4), Standing::Unique(_)));

        let upgrade = |record: &mut VolumeRecord| {
            let directory = Directory { node: "a".into(), id: orphan() };
            let former = FormerMajor { major: 15, directory, left_ms: 9, image: None };
            record.former_major = Some(Box::new(former));
        };
        assert!(matches!(after(upgrade), Standing::Unique(_)));
    }
}
