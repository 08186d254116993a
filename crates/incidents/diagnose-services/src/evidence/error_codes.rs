//! Says what a database's error code means. The server's own message is not recorded, because it can
//! repeat a statement's values.

/// PostgreSQL's codes have this length, and MySQL's are shorter.
const SQLSTATE_BYTES: usize = 5;

const CODES: &[(&str, &str)] = &[
    (
        "126 127 130 134 144 145 180 1033 1034 1035 1194 1195 1712 1877 XX001 XX002",
        "a table or an index is damaged",
    ),
    ("29 1017 1812 1932 58P01", "a file of the database is missing"),
    ("1 2 3 1004 1016 1018 1024 1026 58030", "the server cannot read or write a file"),
    ("1030", "the storage engine has failed"),
    ("135 136 1021 1114 53100", "the disk or the table is full"),
    ("5 128 1037 1038 1041 53200", "the server is out of memory"),
    ("23", "the server has too many open files"),
    ("1135", "the server cannot start a thread"),
    ("1040 1203 53300", "there are too many connections"),
    ("1226", "the user has reached a limit on connections or statements"),
    ("1461", "there are too many prepared statements"),
    ("1129 1130", "the client's host is blocked"),
    ("1036 1792 1836 25006", "the database or the table is read-only"),
    ("1290", "a setting of the server forbids it, such as read-only mode"),
    ("1047 1053 57P01 57P02 57P03", "the server is starting, stopping or ending the session"),
    ("1317 1927 1969 3024 57014", "the statement has timed out or was cancelled"),
    ("1205 3572 55P03", "another session holds a lock"),
    ("1213 40P01", "there is a deadlock"),
    ("1045 1698 28P01", "the user or the password is wrong"),
    ("1820 1862", "the password has expired"),
    ("3118 4151", "the account is locked"),
    ("1044 1142 1143 1227 42501", "the user lacks a privilege"),
    ("1049 3D000", "the database does not exist"),
    ("1051 1146 42P01", "a table does not exist"),
    ("1054 42703", "a column does not exist"),
    ("1305 42883", "a function does not exist"),
    ("1449", "the definer of a view or a trigger does not exist"),
    ("1050 1060 42P07 42701", "a table or a column exists already"),
    ("1064 1149 42601", "the syntax is wrong"),
    ("1055 1140 42803", "a column is missing from GROUP BY"),
    ("1022 1062 1586 23505", "a key is a duplicate"),
    ("1216 1217 1451 1452 23503", "a foreign key is violated"),
    ("1048 1364 23502", "a required value is missing"),
    ("167 1264 1467 1690 22003 2200H", "a number or a sequence is out of range"),
    ("139 1118 1406 22001", "a value or a row is too long"),
    ("1265 1292 1366 22P02", "a value does not fit its type or character set"),
    ("1267 1271 1273", "a collation is unknown or does not match"),
    ("1153 1301", "a packet exceeds max_allowed_packet"),
    ("1104", "the statement would examine more rows than max_join_size"),
    ("1644 P0001", "a trigger or a procedure has raised an error"),
    ("25P02", "an earlier statement of the transaction has failed"),
];
/// The first two characters of a SQLSTATE are its class.
const CLASSES: &[(&str, &str)] = &[
    ("08", "the connection has failed"),
    ("22", "a value is invalid"),
    ("23", "a constraint is violated"),
    ("28", "the login is refused"),
    ("40", "the transaction conflicts with another"),
    ("42", "the statement does not fit the schema"),
    ("53 54", "a limit of the server is reached"),
    ("58 F0 XX", "the server has a fault of its own"),
];

fn find(table: &[(&str, &'static str)], code: &str) -> Option<&'static str> {
    table.iter().find(|row| row.0.split(' ').any(|known| known == code)).map(|row| row.1)
}

pub(crate) fn meaning(code: &str) -> Option<&'static str> {
    let class = code.get(..2).filter(|_| code.len() == SQLSTATE_BYTES);
    find(CODES, code).or_else(|| find(CLASSES, class?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_sqlstate_falls_back_to_its_class() {
        assert_eq!(["1062", "23505"].map(meaning), [Some("a key is a duplicate"); 2]);
        assert_eq!(meaning("23514"), Some("a constraint is violated"));
        assert_eq!(["4025", "OOM", ""].map(meaning), [None; 3]);
    }
}
