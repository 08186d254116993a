//! Resolves a container's user from the image's `passwd` and `group` files.

/// A name that the `passwd` or `group` file does not list.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum UnknownAccount {
    #[error("user {0:?} not found in the image's /etc/passwd")]
    User(String),
    #[error("group {0:?} not found in the image's /etc/group")]
    Group(String),
}

/// A resolved user with its groups.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct User {
    /// The user ID.
    pub uid: u32,
    /// The primary group ID.
    pub gid: u32,
    /// The supplementary group IDs.
    pub groups: Vec<u32>,
    /// The home directory.
    pub home: String,
}

/// Splits each line into its colon-separated fields.
fn split_records(text: &str) -> impl Iterator<Item = Vec<&str>> {
    text.lines().map(|line| line.split(':').collect())
}

impl User {
    /// Resolves `NAME` or `UID`, optionally with `GROUP`. `passwd` and `group` are the contents of
    /// the image's files, or empty.
    pub fn resolve(spec: &str, passwd: &str, group: &str) -> Result<User, UnknownAccount> {
        let (user, own_group) = spec.split_once(':').unwrap_or((spec, ""));
        let user = if user.is_empty() { "0" } else { user };
        let number = user.parse::<u32>().ok();
        let entry = split_records(passwd).find(|fields| match number {
            Some(number) => fields.get(2).and_then(|uid| uid.parse().ok()) == Some(number),
            None => fields[0] == user,
        });
        let field = |index: usize| entry.as_ref().and_then(|fields| fields.get(index).copied());
        let uid = number.or_else(|| field(2)?.parse().ok());
        let uid = uid.ok_or_else(|| UnknownAccount::User(user.into()))?;
        let name = field(0).unwrap_or_default();
        let gid = match own_group {
            "" => field(3).and_then(|gid| gid.parse().ok()).unwrap_or(0),
            spec => {
                let found = split_records(group).find(|fields| fields[0] == spec);
                let found = found.and_then(|fields| fields.get(2)?.parse().ok());
                found
                    .or_else(|| spec.parse().ok())
                    .ok_or_else(|| UnknownAccount::Group(spec.into()))?
            }
        };
        let is_member = |fields: &Vec<&str>| {
            let members = fields.get(3).copied().unwrap_or_default();
            !name.is_empty() && members.split(',').any(|member| member == name)
        };
        let parse_gid = |fields: Vec<&str>| fields.get(2)?.parse().ok();
        // An explicit group disables supplementary groups.
        let groups =
            split_records(group).filter(|fields| own_group.is_empty() && is_member(fields));
        let groups = groups.filter_map(parse_gid).filter(|other| *other != gid).collect();
        let home = field(5).filter(|home| !home.is_empty()).unwrap_or("/").to_owned();
        Ok(User { uid, gid, groups, home })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_are_resolved_from_the_image() {
        let passwd = "root:x:0:0:root:/root:/bin/sh\nweb:x:33:34:x:/srv:/bin/false\n\nbad\n";
        let group = "root:x:0:\nlogs:x:40:ann,web\nwww:x:34:web\n";
        let find = |wanted: &str| {
            let found = User::resolve(wanted, passwd, group).map_err(|e| e.to_string())?;
            Ok::<_, String>((found.uid, found.gid, found.groups, found.home))
        };
        assert_eq!(find(""), Ok((0, 0, vec![], "/root".into())));
        assert_eq!(find("web"), Ok((33, 34, vec![40], "/srv".into())));
        assert_eq!(find("33"), Ok((33, 34, vec![40], "/srv".into())));
        assert_eq!(find("web:logs"), Ok((33, 40, vec![], "/srv".into())));
        assert_eq!(find("1000:1000"), Ok((1_000, 1_000, vec![], "/".into())));
        assert!(find("ann").is_err_and(|error| error.contains("user \"ann\" not found")));
        assert!(find("web:x").is_err_and(|error| error.contains("group \"x\" not found")));
        assert_eq!(User::resolve("7", "", "").map(|user| (user.uid, user.gid)), Ok((7, 0)));
    }
}
