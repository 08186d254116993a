//! Seals the specs and Compose files that were stored in clear text, before the upgrade or before the
//! cluster was sealed.

use crate::list::Edit;
use synod_jobs_records::releases::archive::is_source_key;
use synod_jobs_records::spec::private;
use synod_jobs_records::state::records::decode;
use synod_kv_services::Result;
use synod_kv_services::sealing::is_sealed;
use synod_kv_state::KeyValue;

/// Decides on one record. `seal` seals a whole value. Specs need only be written again, because every
/// commit seals them.
pub fn edit(pair: &KeyValue, seal: impl Fn(&KeyValue) -> Result<bytes::Bytes>) -> Result<Edit> {
    if is_source_key(&pair.key) && !is_sealed(&pair.value) {
        return Ok(Edit::Replace(seal(pair)?));
    }

    let record = decode::<serde_json::Value>(&pair.value);
    let Some(mut record) = record.filter(|_| private::holds_specs(&pair.key)) else {
        return Ok(Edit::Keep);
    };
    if !private::specs_in(&mut record).iter().any(|spec| private::has_clear_values(spec)) {
        return Ok(Edit::Keep);
    }

    Ok(Edit::keeping_order(pair, record.to_string().into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs_records::state::keys;
    use synod_jobs_records::state::records::encode;
    use synod_jobs_records::{Job, JobRecord, Stored};

    fn rewrite(record: &JobRecord) -> Edit {
        let pair = KeyValue {
            key: keys::job("db").into(),
            value: encode(record),
            mod_revision: 7,
            ..KeyValue::default()
        };
        edit(&pair, |_| unreachable!("a job has no Compose file")).unwrap()
    }

    fn with_password(value: &str) -> JobRecord {
        let job = Job { env: [("PASSWORD".into(), value.into())].into(), ..Job::default() };
        JobRecord { job, ..JobRecord::default() }
    }

    fn written(value: &[u8], modified: i64) -> i64 {
        Stored::<JobRecord> { record: decode(value).unwrap(), created: 1, modified, session: 0 }
            .written()
    }

    #[test]
    fn job_keeps_its_place_in_the_order_until_it_changes() {
        let Edit::Replace(value) = rewrite(&with_password("clear")) else { panic!("kept") };
        assert_eq!(written(&value, 100), 7);

        let next_write = encode(&decode::<JobRecord>(&value).unwrap());
        assert_eq!(written(&next_write, 101), 101);
    }

    #[test]
    fn sealed_job_is_left_alone() {
        assert!(matches!(rewrite(&with_password("(sealed:abc)")), Edit::Keep));
    }
}
