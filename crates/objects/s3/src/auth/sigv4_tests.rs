//! The S3 examples from AWS's Signature Version 4 documentation.

use super::*;
use http::Method;
use http::Request;
use http::header::HOST;
use synod_s3_records::signing::{presign, sign_outgoing};

const NOW: u64 = 1_369_353_600;
const EMPTY: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

pub fn example() -> KeyPair {
    KeyPair {
        access_key: "AKIAIOSFODNN7EXAMPLE".into(),
        secret_key: "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY".into(),
    }
}

fn head(
    method: &str,
    uri: &str,
    headers: &[(&str, &str)],
    payload: &str,
    signature: &str,
) -> Parts {
    let mut all_headers =
        vec![("host", "examplebucket.s3.amazonaws.com"), ("x-amz-date", "20130524T000000Z")];
    all_headers.push(("x-amz-content-sha256", payload));
    all_headers.extend(headers);
    all_headers.sort();
    let names: Vec<&str> = all_headers.iter().map(|(name, _)| *name).collect();
    let authorization = format!(
        "AWS4-HMAC-SHA256 Credential=AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request,\
         SignedHeaders={},Signature={signature}",
        names.join(";")
    );
    let mut request = Request::builder().method(method).uri(uri);
    for (name, value) in all_headers {
        request = request.header(name, value);
    }
    request.header(AUTHORIZATION, authorization).body(()).unwrap().into_parts().0
}

fn verify(head: &Parts, now: u64) -> S3Result<VerifiedSignature> {
    verify_request(head, &Query::parse(head.uri.query().unwrap_or_default())?, &example(), now)
}

#[test]
fn verifies_aws_example_requests() {
    let put = "44ce7dd67c959e0d3524ffac1771dfbba87d2b6b4b4e99e42034a8b803f8b072";
    let date = ("date", "Fri, 24 May 2013 00:00:00 GMT");
    let put_headers = [date, ("x-amz-storage-class", "REDUCED_REDUNDANCY")];
    for (method, uri, headers, payload, signature) in [
        (
            "GET",
            "/test.txt",
            &[("range", "bytes=0-9")][..],
            EMPTY,
            "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41",
        ),
        (
            "PUT",
            "/test%24file.text",
            &put_headers,
            put,
            "98ad721746da40c64f1a55b78f14c238d841ea1380cd77a1b5971af0ece108bd",
        ),
        // The signature covers the encoded path, even if `$` was sent unencoded.
        (
            "PUT",
            "/test$file.text",
            &put_headers,
            put,
            "98ad721746da40c64f1a55b78f14c238d841ea1380cd77a1b5971af0ece108bd",
        ),
        (
            "GET",
            "/?lifecycle",
            &[],
            EMPTY,
            "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543",
        ),
        (
            "GET",
            "/?max-keys=2&prefix=J",
            &[],
            EMPTY,
            "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7",
        ),
    ] {
        let right = head(method, uri, headers, payload, signature);
        let form = verify(&right, NOW).map(|checked| checked.mode);
        assert_eq!(form, Ok(PayloadMode::Hashed(payload.into())), "{uri}");
        assert_eq!(refusal(&right, NOW + MAX_SKEW_SECS + 1), "RequestTimeTooSkewed");
        let other = head("DELETE", uri, headers, payload, signature);
        assert_eq!(refusal(&other, NOW), "SignatureDoesNotMatch");
        let empty_signature = head(method, uri, headers, payload, "");
        assert_eq!(refusal(&empty_signature, NOW), "SignatureDoesNotMatch");
    }
}

fn refusal(head: &Parts, now: u64) -> &'static str {
    verify(head, now).err().map_or("", |refused| refused.code)
}

#[test]
fn presigned_url_matches_the_aws_example() {
    let url = "/test.txt?X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential=AKIAIOSFODNN7EXAMPLE%2F20130524%2F\
               us-east-1%2Fs3%2Faws4_request&X-Amz-Date=20130524T000000Z&X-Amz-Expires=86400&\
               X-Amz-SignedHeaders=host&X-Amz-Signature=\
               aeeed9bbccd4d02ee5c0109b86d86835f995330da4c265957d157751f604d404";
    let host = "examplebucket.s3.amazonaws.com";
    let presigned = presign(&example(), &Method::GET, host, "/test.txt", &[], NOW, 86_400);
    assert_eq!(presigned, url);
    let request = Request::get(url).header(HOST, host).body(()).unwrap();
    let head = request.into_parts().0;
    assert_eq!(verify(&head, NOW + 86_399).map(|checked| checked.mode), Ok(PayloadMode::Unsigned));
    assert_eq!(refusal(&head, NOW + 86_400), "AccessDenied");
}

#[test]
fn verifies_aws_example_chunk_signatures() {
    let headers = [
        ("content-encoding", "aws-chunked"),
        ("content-length", "66824"),
        ("x-amz-decoded-content-length", "66560"),
        ("x-amz-storage-class", "REDUCED_REDUNDANCY"),
    ];
    let seed = "4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9";
    let payload = "STREAMING-AWS4-HMAC-SHA256-PAYLOAD";
    let head = head("PUT", "/examplebucket/chunkObject.txt", &headers, payload, seed);
    let mut head = head;
    head.headers.insert(HOST, http::HeaderValue::from_static("s3.amazonaws.com"));
    let checked = verify(&head, NOW).map_err(|refused| refused.code);
    let mut chain = checked.unwrap().verifier.expect("signed chunks");
    for (length, signature) in [
        (65_536, "ad80c730a21e5b8d04586a2213dd63b9a0e99e0e2307b0ade35a65485a288648"),
        (1_024, "0055627c9e194cb4542bae2aa5492e3c1575bbb81b612b7d234b86a503ef5497"),
        (0, "b6c6ea8a5354eaf15b3cb7646744f4275b71ea724fed81ceb9323e279d449df9"),
    ] {
        assert!(chain.verify_chunk(&sha256(&vec![b'a'; length]), signature), "{length}");
    }
    assert!(!chain.verify_chunk(&sha256(b""), seed));
}

#[test]
fn bad_authorization_gets_a_specific_error_code() {
    let anonymous = Request::get("/").body(()).unwrap().into_parts().0;
    assert_eq!(refusal(&anonymous, NOW), "AccessDenied");
    let mut other = head("GET", "/", &[], EMPTY, "00");
    for (value, code) in [
        ("AWS x:y", "InvalidAccessKeyId"),
        ("Basic x", "InvalidArgument"),
        ("AWS4-HMAC-SHA256 Credential=x", "AuthorizationHeaderMalformed"),
        (
            "AWS4-HMAC-SHA256 Credential=a/b/c/d/e,SignedHeaders=host,Signature=é",
            "AuthorizationHeaderMalformed",
        ),
        (
            "AWS4-HMAC-SHA256 Credential=a/b/c/d/e,SignedHeaders=host,Signature=0",
            "InvalidAccessKeyId",
        ),
    ] {
        let value = http::HeaderValue::from_bytes(value.as_bytes()).unwrap();
        other.headers.insert(AUTHORIZATION, value);
        assert_eq!(refusal(&other, NOW), code);
    }
}

#[test]
fn client_signature_matches_the_aws_example() {
    let request = Request::get("https://examplebucket.s3.amazonaws.com/test.txt");
    let request = request.header("host", "examplebucket.s3.amazonaws.com");
    let request = request.header("range", "bytes=0-9").body(()).unwrap();
    let mut head = request.into_parts().0;
    sign_outgoing(&mut head, &example(), "us-east-1", b"", NOW).expect("the request is signed");
    let authorization = head.headers[AUTHORIZATION].to_str().unwrap();
    let signature = "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41";
    assert!(authorization.ends_with(signature), "{authorization}");
}
