//! Finds the grants that let one application's team write the images of all applications.

use synod_kv_state::{AuthStore, RangeGrant};

/// The prefixes of the permissions on applications, and on the registry's bucket with its end.
const APPLICATIONS: &[u8] = b"synod/application/";
const IMAGES: (&[u8], &[u8]) = (b"synod/s3/synod-images/", b"synod/s3/synod-images0");

fn writes_all_images(RangeGrant { range, write, .. }: &RangeGrant) -> bool {
    *write && range.key[..] <= *IMAGES.0 && (range.end[..] >= *IMAGES.1 || range.end[..] == [0])
}

/// Returns the roles that may write the whole bucket, and that are an application's or are held
/// together with one. Root is not a team.
pub(crate) fn image_bucket_roles(users: &AuthStore) -> Vec<String> {
    let is_team = |role: &String| {
        let mut grants = users.roles.get(role).into_iter().flatten();
        grants.any(|grant| grant.range.key.starts_with(APPLICATIONS))
    };
    let is_held_by_team = |role: &String| {
        let mut holders = users.users.values().filter(|user| user.roles.contains(role));
        holders.any(|user| !user.roles.contains("root") && user.roles.iter().any(is_team))
    };
    let wide = users.roles.iter().filter(|(_, grants)| grants.iter().any(writes_all_images));
    wide.map(|(role, _)| role)
        .filter(|role| is_team(role) || is_held_by_team(role))
        .cloned()
        .collect()
}
