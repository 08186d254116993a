//! Runs the client against mocks of S3, STS and the services that hand out roles.

use crate::Target;
use crate::target::FILE_BYTES_MAX;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret")];

/// Serves requests until the test ends, and returns the URL. `reply` gets a request's head, and
/// returns the whole response.
fn serve(reply: impl Fn(&str) -> String + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten().map(BufReader::new) {
            let lines = stream.by_ref().lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
            let _ = stream.read_exact(&mut vec![0; length.map_or(0, |text| text.parse().unwrap())]);
            let _ = stream.get_mut().write_all(reply(&head.join("\n")).as_bytes());
        }
    });
    url
}

/// Builds a response whose end is the end of the connection.
fn response(status: u16, body: &str) -> String {
    format!("HTTP/1.1 {status} X\r\nconnection: close\r\netag: \"1\"\r\n\r\n{body}")
}

fn s3_error(status: u16, code: &str) -> String {
    response(status, &format!("<Error><Code>{code}</Code><Message>No.</Message></Error>"))
}

/// Opens a target. Every address that the client could fall back on is that of the mock.
fn open(mock: &str, target: &str, variables: &[(&str, &str)]) -> Result<Target, String> {
    let addresses = [("AWS_ENDPOINT_URL", mock), ("AWS_EC2_METADATA_SERVICE_ENDPOINT", mock)];
    let variable = |name: &str| {
        let mut all = variables.iter().chain(&addresses);
        all.find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned())
    };
    Target::parse(target, variable, |_| {})
}

#[test]
fn reads_stop_at_the_size_limit() {
    let mock = serve(|head| match head.split(' ').nth(1).unwrap() {
        "/b/announced" => "HTTP/1.1 200 OK\r\ncontent-length: 1099511627776\r\n\r\n".into(),
        "/b/missing" => s3_error(404, "NoSuchKey"),
        path => response(200, &"0".repeat(path[3..].parse().unwrap())),
    });
    let target = open(&mock, "s3://b", &KEYS).unwrap();
    let read = |name: &str| {
        target.get(name).map(|file| file.map(|bytes| bytes.len() as u64)).map_err(|e| e.kind())
    };
    assert_eq!([read("0"), read("missing")], [Ok(Some(0)), Ok(None)]);
    assert_eq!(read(&FILE_BYTES_MAX.to_string()), Ok(Some(FILE_BYTES_MAX)));
    assert_eq!(read(&(FILE_BYTES_MAX + 1).to_string()), Err(ErrorKind::FileTooLarge));
    assert_eq!(read("announced"), Err(ErrorKind::FileTooLarge));
}

#[test]
fn listings_are_complete_or_fail() {
    let page = |key: &str, more: &str| {
        let entry = format!(
            "<Key>/a//locks/{key}</Key><Size>7</Size><LastModified>2026-01-01T00:00:00Z</LastModified>"
        );
        response(
            200,
            &format!("<ListBucketResult><Contents>{entry}</Contents>{more}</ListBucketResult>"),
        )
    };
    let mock = serve(move |head| match head {
        _ if !head.contains("prefix=%2Fa%2F%2Flocks%2F") => {
            response(200, "<html><p>Log in</p></html>")
        }
        _ if head.contains("continuation-token=last") => page("two", ""),
        _ if head.contains("continuation-token=x%2F%2Fy") => {
            page("one", "<NextContinuationToken>last</NextContinuationToken>")
        }
        _ => page("", "<NextContinuationToken>x//y</NextContinuationToken>"),
    });
    let target = open(&mock, "s3://b//a//", &KEYS).unwrap();
    let files = target.list_with_lengths("locks").unwrap();
    assert_eq!(files, [("one".to_owned(), 7), ("two".to_owned(), 7)]);
    let error = target.list("backups").unwrap_err().to_string();
    assert!(error.contains("cannot read the store's listing"), "{error}");
}

#[test]
fn a_write_outlasts_ten_seconds_of_slow_down() {
    let first_request = Mutex::new(None);
    let mock = serve(move |head| {
        let began: Instant = *first_request.lock().unwrap().get_or_insert_with(Instant::now);
        match began.elapsed() {
            elapsed if elapsed < Duration::from_secs(1) => s3_error(400, "RequestTimeout"),
            elapsed if elapsed < Duration::from_secs(10) => s3_error(503, "SlowDown"),
            // Object Lock needs the sum, and AWS needs it to be signed.
            _ if head.contains("content-md5: kAFQmDzST7DWlj99KOF/cg==")
                && head.contains("content-md5;") =>
            {
                response(200, "")
            }
            _ => s3_error(400, "InvalidRequest"),
        }
    });
    open(&mock, "s3://b", &KEYS).unwrap().put("file", b"abc".to_vec()).unwrap();
}

#[test]
fn one_failure_does_not_pass_for_a_store_without_conditional_writes() {
    let failures = [(503, "SlowDown"), (400, "RequestTimeout"), (400, "ExpiredToken"), (501, "")];

    for ((status, code), exists) in failures.into_iter().flat_map(|it| [(it, true), (it, false)]) {
        let requests = AtomicUsize::new(0);
        let is_stored = AtomicBool::new(exists);
        let overwrites = Arc::new(AtomicUsize::new(0));
        let counter = overwrites.clone();
        let mock = serve(move |head| match is_stored.load(Relaxed) {
            _ if requests.fetch_add(1, Relaxed) == 0 => s3_error(status, code),
            false if head.starts_with("HEAD") => response(404, ""),
            true if head.starts_with("HEAD") => {
                "HTTP/1.1 200 X\r\nconnection: close\r\ncontent-length: 1\r\n\r\n".into()
            }
            true if head.contains("if-none-match: *") => s3_error(412, "PreconditionFailed"),
            _ => {
                counter.fetch_add(usize::from(is_stored.swap(true, Relaxed)), Relaxed);
                response(200, "")
            }
        });

        let target = open(&mock, "s3://b", &KEYS).unwrap();
        let Target::S3(bucket) = &target else { unreachable!() };
        bucket.service.exhaust_patience();

        let _ = target.put_flag("file", Vec::new());
        for _ in 0..2 {
            target.put_flag("file", Vec::new()).unwrap();
        }
        assert_eq!(overwrites.load(Relaxed), 0, "{status} {code} {exists}");
    }
}

#[test]
fn refusals_name_the_file_and_the_remedy() {
    let mock = serve(|head| match head.starts_with("DELETE") {
        true if head.contains("/gone") => s3_error(404, "NoSuchKey"),
        true => s3_error(403, "AccessDenied"),
        false => {
            "HTTP/1.1 301 X\r\nconnection: close\r\nx-amz-bucket-region: eu-north-1\r\n\r\n".into()
        }
    });
    let target = open(&mock, "s3://b/p", &KEYS).unwrap();
    let error = target.delete(&["gone".into(), "kept".into()]).unwrap_err();
    assert_eq!(error.to_string(), "s3://b/p/kept: No (AccessDenied)");
    let error = target.length("file").unwrap_err().to_string();
    assert!(error.ends_with("set AWS_REGION=eu-north-1"), "{error}");
}

/// Serves the roles `web`, `agent` and `instance`, and a file that holds the reader's role.
fn serve_roles(head: &str, expiration: &str) -> String {
    let json = |role: &str| {
        let credentials = serde_json::json!({
            "AccessKeyId": role, "SecretAccessKey": "s", "Token": "session", "Expiration": expiration,
        });
        response(200, &credentials.to_string())
    };
    let path = head.split(' ').nth(1).unwrap();
    let has = |text: &str| head.contains(text);
    match path.trim_start_matches("/latest/meta-data/iam/security-credentials") {
        "/b/whoami" if has("x-amz-security-token: session") => {
            response(200, head.split("Credential=").nth(1).unwrap().split('/').next().unwrap())
        }
        "/agent" if has("authorization: jwt") => json("agent"),
        "/open-agent" if !has("authorization") => json("agent"),
        "/latest/api/token" if head.starts_with("PUT") => response(200, "v2"),
        "/" if has("metadata-token: v2") => response(200, "backups"),
        "/backups" if has("metadata-token: v2") => json("instance"),
        _ if has("RoleArn=good") && has("WebIdentityToken=jwt") => response(
            200,
            &format!(
                "<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>\
                 <AccessKeyId>web</AccessKeyId><SecretAccessKey>s</SecretAccessKey><SessionToken>\
                 session</SessionToken><Expiration>{expiration}</Expiration></Credentials>\
                 </AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"
            ),
        ),
        _ => response(
            403,
            "<ErrorResponse><Error><Code>AccessDenied</Code><Message>Not authorized</Message>\
             </Error></ErrorResponse>",
        ),
    }
}

#[test]
fn each_kind_of_role_signs_requests() {
    let mock = serve(|head| serve_roles(head, "2100-01-01T00:00:00Z"));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "jwt").unwrap();
    let file = file.path().to_str().unwrap();
    let role = |variables: &[(&str, &str)]| {
        let file = open(&mock, "s3://b", variables)?.get("whoami").unwrap().unwrap();
        Ok::<_, String>(String::from_utf8(file).unwrap())
    };
    let (agent, open_agent) = (format!("{mock}/agent"), format!("{mock}/open-agent"));
    let uri = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
    let web = ("AWS_WEB_IDENTITY_TOKEN_FILE", file);
    assert_eq!(role(&[]).unwrap(), "instance");
    assert_eq!(role(&[web, ("AWS_ROLE_ARN", "good")]).unwrap(), "web");
    assert_eq!(
        role(&[(uri, &agent), ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", file)]).unwrap(),
        "agent"
    );
    assert_eq!(
        role(&[(uri, &agent), ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "jwt")]).unwrap(),
        "agent"
    );
    assert_eq!(role(&[(uri, &open_agent)]).unwrap(), "agent");
    let refused = role(&[web, ("AWS_ROLE_ARN", "bad")]).unwrap_err();
    assert_eq!(refused, "cannot get S3 credentials: STS: Not authorized (AccessDenied)");
}

#[test]
fn a_role_that_cannot_be_renewed_is_no_missing_file() {
    let issued = AtomicUsize::new(0);
    let mock = serve(move |head| {
        if head.contains("/backups ") && issued.fetch_add(1, Relaxed) == 2 {
            return response(404, "");
        }
        serve_roles(head, "2000-01-01T00:00:00Z")
    });
    let target = open(&mock, "s3://b", &[]).unwrap();
    assert_eq!(target.get("whoami").unwrap(), Some(b"instance".to_vec()));
    let error = target.get("whoami").unwrap_err().to_string();
    assert_eq!(error, "s3://b/whoami: instance metadata: not found");
}

#[test]
fn a_silent_metadata_service_is_not_waited_for() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let mock = format!("http://{}", silent.local_addr().unwrap());
    let error = open(&mock, "s3://b", &[]).err().unwrap();
    assert!(error.starts_with("S3 credentials are missing") && error.contains("1s"), "{error}");
    silent.set_nonblocking(true).unwrap();
    assert_eq!(silent.incoming().map_while(Result::ok).count(), 2);
}
