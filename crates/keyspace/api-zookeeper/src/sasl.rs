//! SASL with DIGEST-MD5 (RFC 2831), without integrity or privacy layers, as ZooKeeper offers it.
//!
//! **Invariant**: a nonce is valid for one response, and a wrong response closes the connection.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::rand::{SecureRandom, SystemRandom};
use std::collections::BTreeMap;

/// The realm and the server name that ZooKeeper's clients expect.
const REALM: &str = "zk-sasl-md5";
const DIGEST_URI: &str = "zookeeper/zk-sasl-md5";
/// The RFC's limit on a client's response.
const RESPONSE_BYTES_MAX: usize = 4_096;

/// The reason why a JAAS file cannot be used.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum JaasError {
    /// A comment that starts on this line does not end.
    #[error("line {0}: unterminated comment")]
    UnterminatedComment(usize),
    /// A string that starts on this line does not end.
    #[error("line {0}: unterminated string")]
    UnterminatedString(usize),
    /// The section `Server` is missing.
    #[error("the file has no `Server` section")]
    NoServerSection,
    /// The section `Server` defines no users.
    #[error(
        "the `Server` section has no user_NAME=\"PASSWORD\" \
                 option; only DIGEST-MD5 is supported, not Kerberos"
    )]
    NoUsers,
}

/// The users who may authenticate, with their passwords.
#[derive(Clone, Default)]
pub struct SaslUsers(BTreeMap<String, String>);

impl SaslUsers {
    /// Reads the options `user_NAME="PASSWORD"` in the section `Server` of a JAAS file.
    pub fn from_jaas(text: &str) -> Result<SaslUsers, JaasError> {
        let tokens = jaas_tokens(text)?;
        let is_start = |pair: &[Token]| pair == [Token::Text("Server".into()), Token::Punct('{')];
        let start = tokens.windows(2).position(is_start).ok_or(JaasError::NoServerSection)?;
        let section = tokens[start..].split(|token| *token == Token::Punct('}')).next();
        let mut users = BTreeMap::new();
        for option in section.unwrap_or_default().windows(3) {
            if let [Token::Text(key), Token::Punct('='), Token::Text(password)] = option
                && let Some(name) = key.strip_prefix("user_")
            {
                users.insert(name.to_owned(), password.clone());
            }
        }
        if users.is_empty() {
            return Err(JaasError::NoUsers);
        }
        Ok(SaslUsers(users))
    }

    /// Returns whether there are no users.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[derive(PartialEq, Eq)]
enum Token {
    Text(String),
    Punct(char),
}

/// Splits a JAAS file into words, quoted strings and punctuation, and drops its comments.
fn jaas_tokens(text: &str) -> Result<Vec<Token>, JaasError> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        let line = || text[..text.len() - rest.len()].matches('\n').count() + 1;
        let after = if rest.starts_with("//") {
            rest.split_once('\n').map_or("", |(_, after)| after)
        } else if rest.starts_with("/*") {
            rest.split_once("*/").ok_or_else(|| JaasError::UnterminatedComment(line()))?.1
        } else if first == '"' || first == '\'' {
            let (value, after) =
                parse_quoted(rest).ok_or_else(|| JaasError::UnterminatedString(line()))?;
            tokens.push(Token::Text(value));
            after
        } else if "{};=".contains(first) {
            tokens.push(Token::Punct(first));
            &rest[1..]
        } else {
            let end = rest.find(|c: char| c.is_whitespace() || "{};=".contains(c));
            let (word, after) = rest.split_at(end.unwrap_or(rest.len()));
            tokens.push(Token::Text(word.to_owned()));
            after
        };
        rest = after.trim_start();
    }
    Ok(tokens)
}

/// Reads the string that begins with the quote at the start of `text`. Returns it and the rest.
fn parse_quoted(text: &str) -> Option<(String, &str)> {
    let mut chars = text.chars();
    let quote = chars.next()?;
    let mut value = String::new();
    loop {
        match chars.next()? {
            '\\' => value.push(chars.next()?),
            c if c == quote => return Some((value, chars.as_str())),
            c => value.push(c),
        }
    }
}

/// Parses a list of `name=value` and `name="value"`. Returns `None` if a name occurs twice.
fn parse_directives(mut rest: &str) -> Option<BTreeMap<String, String>> {
    let mut directives = BTreeMap::new();
    while !rest.is_empty() {
        let (name, after) = rest.split_once('=')?;
        let (value, after) = if after.starts_with('"') {
            parse_quoted(after)?
        } else {
            let (value, after) = after.split_at(after.find(',').unwrap_or(after.len()));
            (value.trim().to_owned(), after)
        };
        if directives.insert(name.trim().to_ascii_lowercase(), value).is_some() {
            return None;
        }
        rest = after.trim_start_matches([',', ' ', '\t', '\r', '\n']);
    }
    Some(directives)
}

/// A challenge that waits for its response.
pub struct Challenge {
    nonce: String,
}

/// A successfully authenticated user.
#[derive(PartialEq, Eq, Debug)]
pub struct Login {
    pub user: String,
    /// The final token, which proves that the server also knows the password.
    pub proof: String,
}

/// A rejected login.
#[derive(PartialEq, Eq, Debug)]
pub struct LoginError {
    /// The user name that the client claimed, if that user exists.
    pub user: Option<String>,
    pub reason: &'static str,
}

impl Challenge {
    pub fn new() -> Option<Challenge> {
        let mut random = [0; 24];
        SystemRandom::new().fill(&mut random).ok()?;
        Some(Challenge { nonce: STANDARD.encode(random) })
    }

    /// Returns the token for the client.
    pub fn token(&self) -> String {
        let nonce = &self.nonce;
        format!(r#"realm="{REALM}",nonce="{nonce}",qop="auth",charset=utf-8,algorithm=md5-sess"#)
    }

    /// Checks the client's response.
    pub fn verify(self, users: &SaslUsers, token: &[u8]) -> Result<Login, LoginError> {
        let text = std::str::from_utf8(token).ok().filter(|text| text.len() < RESPONSE_BYTES_MAX);
        let malformed =
            LoginError { user: None, reason: "the SASL response is not in DIGEST-MD5 format" };
        let fields = text.and_then(parse_directives).ok_or(malformed)?;
        let get = |name: &str| fields.get(name).map_or("", String::as_str);
        let unknown = LoginError { user: None, reason: "the user is not in the JAAS file" };
        let (user, password) = users.0.get_key_value(get("username")).ok_or(unknown)?;
        let refuse = |reason| Err(LoginError { user: Some(user.clone()), reason });
        let is_expected = get("nonce") == self.nonce
            && get("nc") == "00000001"
            && ["", "auth"].contains(&get("qop"))
            && get("digest-uri").eq_ignore_ascii_case(DIGEST_URI);
        if !is_expected {
            return refuse("the SASL response does not match the challenge");
        }
        if fields.get("authzid").is_some_and(|other| other != user) {
            return refuse("the authorization ID must match the user");
        }
        // The RFC requires Latin-1 where possible. Java complies, but other clients send UTF-8.
        for encode in [latin1_if_possible, |text: &str| text.as_bytes().to_vec()] {
            let secret = [user.as_str(), get("realm"), password.as_str()].map(encode).join(&b':');
            if digest(&secret, &fields, "AUTHENTICATE") == get("response") {
                let proof = format!("rspauth={}", digest(&secret, &fields, ""));
                return Ok(Login { user: user.clone(), proof });
            }
        }
        refuse("the password is wrong")
    }
}

fn latin1_if_possible(text: &str) -> Vec<u8> {
    let bytes: Option<Vec<u8>> = text.chars().map(|c| u8::try_from(c).ok()).collect();
    bytes.unwrap_or_else(|| text.as_bytes().to_vec())
}

/// Computes the RFC's `response-value`. `secret` is `USER:REALM:PASSWORD`.
fn digest(secret: &[u8], fields: &BTreeMap<String, String>, method: &str) -> String {
    let get = |name: &str| fields.get(name).map_or("", String::as_str);
    let nonce = get("nonce");
    let cnonce = get("cnonce");
    let authzid = fields.get("authzid").map(|id| format!(":{id}")).unwrap_or_default();
    let session = format!(":{nonce}:{cnonce}{authzid}");
    let a1 = md5::compute([&md5::compute(secret).0[..], session.as_bytes()].concat());
    let a2 = md5::compute(format!("{method}:{}", get("digest-uri")));
    format!("{:x}", md5::compute(format!("{a1:x}:{nonce}:{}:{cnonce}:auth:{a2:x}", get("nc"))))
}

#[cfg(test)]
mod tests {
    use super::*;

    const JAAS: &str = r#"
        Client { a.Module required user_client="no"; };
        // Server { user_comment="no" }
        Server {
            org.apache.zookeeper.server.auth.DigestLoginModule required /* user_old="no" */
            user_kafka = "se\"c}ret"
            user_solr=plain;
        };"#;

    #[test]
    fn digests_match_the_example_of_the_rfc() {
        let response = r#"nonce="OA6MG9tEQGm2hh",nc=00000001,cnonce="OA6MHXh6VqTrRk",
            digest-uri="imap/elwood.innosoft.com""#;
        let fields = parse_directives(response).expect("valid directives");
        let digest_for = |method| digest(b"chris:elwood.innosoft.com:secret", &fields, method);
        assert_eq!(digest_for("AUTHENTICATE"), "d388dad90d4bbd760a152321f2143af7");
        assert_eq!(digest_for(""), "ea40f60335c427b5527b84dbabcdfffd");
    }

    #[test]
    fn only_the_server_section_of_a_jaas_file_counts() {
        let users = SaslUsers::from_jaas(JAAS).unwrap();
        let found: Vec<_> = users.0.iter().map(|(n, p)| (n.as_str(), p.as_str())).collect();
        assert_eq!(found, [("kafka", "se\"c}ret"), ("solr", "plain")]);
        for (text, error) in [
            ("Client { };", "no `Server` section"),
            ("Server { Krb5LoginModule required useKeyTab=true; };", "Kerberos"),
            ("Server {\n user_a=\"b };", "line 2"),
        ] {
            assert!(
                SaslUsers::from_jaas(text).is_err_and(|e| e.to_string().contains(error)),
                "{text}"
            );
        }
    }

    #[test]
    fn a_login_needs_the_password_and_the_nonce() {
        let users = SaslUsers::from_jaas(JAAS).unwrap();
        let log_in = |user: &str, password: &str, extra: &str| {
            let start = format!(
                "username=\"{user}\",realm=\"{REALM}\",nc=00000001,cnonce=\"c\",\
                 digest-uri=\"{DIGEST_URI}\",{extra}"
            );
            let fields = parse_directives(&start).unwrap_or_default();
            let secret = format!("{user}:{REALM}:{password}");
            let response = digest(secret.as_bytes(), &fields, "AUTHENTICATE");
            let token = format!("{start},response={response}");
            let verified = Challenge { nonce: "n".into() }.verify(&users, token.as_bytes());
            verified.map(|login| login.user).map_err(|e| e.reason)
        };
        assert_eq!(log_in("solr", "plain", "nonce=n"), Ok("solr".into()));
        assert_eq!(log_in("solr", "plain", "nonce=n,authzid=solr"), Ok("solr".into()));
        for (user, password, extra, reason) in [
            ("solr", "wrong", "nonce=n", "password"),
            ("client", "no", "nonce=n", "JAAS"),
            ("solr", "plain", "nonce=earlier", "challenge"),
            ("solr", "plain", "nonce=n,qop=auth-conf", "challenge"),
            ("solr", "plain", "nonce=n,authzid=kafka", "authorization ID"),
            ("solr", "plain", "nonce=n,username=kafka", "DIGEST-MD5"),
        ] {
            assert!(log_in(user, password, extra).is_err_and(|e| e.contains(reason)), "{extra}");
        }
    }
}
