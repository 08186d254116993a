//! Object storage with real processes and the AWS clients: objects read back intact, even after a
//! node loses all its data.

use crate::common;

use common::shell::{run, text, until};
use common::{Cluster, block_on};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use synod_api_proto::etcdserverpb as pb;
use synod_testkit::require_peer;

/// Above the client's multipart threshold of 8 MiB.
const LARGE: usize = 21 << 20;

/// Writes objects at all nodes until a file exists and 20 writes are acknowledged, or for five minutes.
/// Prints the acknowledged keys with the MD5 of their data.
const WRITER: &str = "
import boto3, hashlib, os, sys, threading, time
from botocore.config import Config
config = Config(connect_timeout=1, read_timeout=20, retries={'max_attempts': 1})
until, lines = time.time() + 300, []
def write(number, url):
    client, n = boto3.client('s3', endpoint_url=url, config=config), 0
    while time.time() < until and not (os.path.exists(sys.argv[1]) and len(lines) >= 20):
        n, data = n + 1, os.urandom([10, 70000, 1500000][n % 3])
        try: client.put_object(Bucket='busy', Key=f'{number}/{n}', Body=data)
        except Exception: time.sleep(0.05)
        else: lines.append(f'{number}/{n} {hashlib.md5(data).hexdigest()}')
threads = [threading.Thread(target=write, args=pair) for pair in enumerate(sys.argv[2:])]
for thread in threads: thread.start()
for thread in threads: thread.join()
print('\\n'.join(lines))";

/// Reads and verifies all written objects through one node.
const READER: &str = "
import boto3, hashlib, sys
client = boto3.client('s3', endpoint_url=sys.argv[1])
for line in open(sys.argv[2]):
    key, md5 = line.split()
    data = client.get_object(Bucket='busy', Key=key)['Body'].read()
    assert hashlib.md5(data).hexdigest() == md5, key";

/// Exercises versioning, object lock, tags, lifecycle rules and POST uploads on one node, and
/// checks the error codes.
const FEATURES: &str = "
import boto3, datetime, sys, urllib.request
from botocore.exceptions import ClientError
s3, b = boto3.client('s3', endpoint_url=sys.argv[1]), 'features'
def refused(code, call, **args):
    try: call(Bucket=b, **args)
    except ClientError as e: assert e.response['Error']['Code'] == code, e
    else: raise AssertionError(code)
s3.create_bucket(Bucket=b, ObjectLockEnabledForBucket=True)
assert s3.get_bucket_versioning(Bucket=b)['Status'] == 'Enabled'
ids = [s3.put_object(Bucket=b, Key='x', Body=n, Tagging='a=1')['VersionId'] for n in (b'1', b'2')]
marker = s3.delete_object(Bucket=b, Key='x')
assert marker['DeleteMarker']
refused('NoSuchKey', s3.get_object, Key='x')
assert s3.get_object(Bucket=b, Key='x', VersionId=ids[0])['Body'].read() == b'1'
pages = s3.get_paginator('list_object_versions').paginate(Bucket=b, PaginationConfig={'PageSize': 1})
found = [v['VersionId'] for page in pages for v in page.get('Versions', []) + page.get('DeleteMarkers', [])]
assert found == [marker['VersionId'], ids[1], ids[0]], found
tags = s3.get_object_tagging(Bucket=b, Key='x', VersionId=ids[1])['TagSet']
assert tags == [{'Key': 'a', 'Value': '1'}]
refused('NoSuchTagSet', s3.get_bucket_tagging)
until = datetime.datetime.now(datetime.timezone.utc) + datetime.timedelta(days=1)
kept = {'Mode': 'GOVERNANCE', 'RetainUntilDate': until}
s3.put_object_retention(Bucket=b, Key='x', VersionId=ids[0], Retention=kept)
refused('AccessDenied', s3.delete_object, Key='x', VersionId=ids[0])
both = [{'Key': 'x', 'VersionId': id} for id in (marker['VersionId'], ids[0])]
done = s3.delete_objects(Bucket=b, Delete={'Objects': both}, BypassGovernanceRetention=True)
assert len(done['Deleted']) == 2 and s3.get_object(Bucket=b, Key='x')['Body'].read() == b'2'
rule = {'ID': 'a', 'Status': 'Enabled', 'Filter': {'Prefix': 'log/'}, 'Expiration': {'Days': 1}}
s3.put_bucket_lifecycle_configuration(Bucket=b, LifecycleConfiguration={'Rules': [rule]})
assert s3.get_bucket_lifecycle_configuration(Bucket=b)['Rules'] == [rule]
cors = {'AllowedOrigins': ['*'], 'AllowedMethods': ['GET']}
s3.put_bucket_cors(Bucket=b, CORSConfiguration={'CORSRules': [cors]})
assert s3.get_bucket_cors(Bucket=b)['CORSRules'] == [cors]
form = s3.generate_presigned_post(b, 'up/${filename}', Conditions=[['content-length-range', 1, 9]])
part = '--m\\r\\nContent-Disposition: form-data; name=\"%s\"%s\\r\\n\\r\\n%s\\r\\n'
body = ''.join(part % (name, '', value) for name, value in form['fields'].items())
body += part % ('file', '; filename=\"f\"', 'content') + '--m--\\r\\n'
kind = {'Content-Type': 'multipart/form-data; boundary=m'}
assert urllib.request.urlopen(urllib.request.Request(form['url'], body.encode(), kind)).status == 204
assert s3.get_object(Bucket=b, Key='up/f')['Body'].read() == b'content'
import socket
from botocore.config import Config
ask = socket.getaddrinfo
socket.getaddrinfo = lambda host, *more, **named: ask('127.0.0.1', *more, **named)
url, style = 'http://s3.test:' + sys.argv[1].rsplit(':', 1)[1], Config(s3={'addressing_style': 'virtual'})
by_host = boto3.client('s3', endpoint_url=url, config=style)
by_host.put_object(Bucket=b, Key='by host/é', Body=b'h')
assert s3.get_object(Bucket=b, Key='by host/é')['Body'].read() == b'h'
assert by_host.list_objects_v2(Bucket=b, Prefix='by ')['KeyCount'] == 1";

/// Checks that filters and preconditions are honored, and that a failed precondition changes
/// nothing.
const CLAIMS: &str = "
import boto3, sys
from botocore.exceptions import ClientError
s3, b = boto3.client('s3', endpoint_url=sys.argv[1]), 'tmp-claims'
def refused(code, call, **args):
    try: call(Bucket=b, **args)
    except ClientError as e: assert e.response['Error']['Code'] == code, e
    else: raise AssertionError(code)
for name in (b, 'tmp-other', 'tmp-third', 'work'): s3.create_bucket(Bucket=name)
names = lambda answer: [bucket['Name'] for bucket in answer['Buckets']]
assert names(s3.list_buckets(Prefix='tmp-')) == [b, 'tmp-other', 'tmp-third']
pages = s3.get_paginator('list_buckets').paginate(PaginationConfig={'PageSize': 1})
assert [names(page) for page in pages] == [[b], ['tmp-other'], ['tmp-third'], ['work']]
old = s3.put_object(Bucket=b, Key='x', Body=b'old')['ETag']
new = s3.put_object(Bucket=b, Key='x', Body=b'new')['ETag']
delete = lambda tag: s3.delete_objects(Bucket=b, Delete={'Objects': [{'Key': 'x', 'ETag': tag}]})
assert delete(old)['Errors'][0]['Code'] == 'PreconditionFailed'
assert s3.get_object(Bucket=b, Key='x')['Body'].read() == b'new'
upload = {'Key': 'y', 'UploadId': s3.create_multipart_upload(Bucket=b, Key='y')['UploadId']}
copy = {'PartNumber': 1, 'CopySource': f'{b}/x', **upload}
refused('InvalidRange', s3.upload_part_copy, CopySourceRange='bytes=0-3', **copy)
part = s3.upload_part_copy(Bucket=b, CopySourceRange='bytes=0-2', **copy)['CopyPartResult']
upload['MultipartUpload'] = {'Parts': [{'PartNumber': 1, 'ETag': part['ETag']}]}
refused('InvalidRequest', s3.complete_multipart_upload, MpuObjectSize=4, **upload)
s3.complete_multipart_upload(Bucket=b, MpuObjectSize=3, **upload)
assert s3.get_object(Bucket=b, Key='y')['Body'].read() == b'new'
assert delete(new)['Deleted'][0]['Key'] == 'x'";

/// An AWS client that contacts only this cluster.
pub struct Aws {
    program: PathBuf,
    pub keys: Vec<(String, String)>,
}

impl Aws {
    pub fn new(cluster: &Cluster) -> Aws {
        let peers = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/peers");
        let program = peers.join("aws/bin/aws");
        require_peer(&program);
        let mut keys = String::new();
        until("the keys", || {
            let out = run(&cluster.endpoints(), &["object", "key"]);
            keys = text(&out.stdout);
            out.status.success()
        });
        Aws { program, keys: variables(&keys) }
    }

    /// Runs `aws s3 ...` against a node.
    pub fn s3(&self, url: &str, args: &[&str]) -> String {
        self.run("aws", &[&["--endpoint-url", url, "s3"], args].concat())
    }

    /// Runs a program from the AWS CLI's directory.
    pub fn run(&self, program: &str, args: &[&str]) -> String {
        let (done, printed) = self.try_run(program, args);
        assert!(done, "{args:?}: {printed}");
        printed
    }

    /// Returns whether the program succeeded, and its output.
    fn try_run(&self, program: &str, args: &[&str]) -> (bool, String) {
        let out = Command::new(self.program.with_file_name(program))
            .args(args)
            .envs(self.keys.iter().cloned())
            .env("AWS_DEFAULT_REGION", "us-east-1")
            .env("AWS_EC2_METADATA_DISABLED", "true")
            .env("no_proxy", "*")
            .env("AWS_CONFIG_FILE", "/dev/null")
            .env("AWS_SHARED_CREDENTIALS_FILE", "/dev/null")
            .output()
            .expect("awscli runs");
        match out.status.success() {
            true => (true, text(&out.stdout)),
            false => (false, text(&out.stdout) + &text(&out.stderr)),
        }
    }
}

/// Parses the output of `synod object key`.
fn variables(keys: &str) -> Vec<(String, String)> {
    let pairs = keys.split_whitespace().filter_map(|pair| pair.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Returns the S3 URL that a node logged at startup.
pub fn url(cluster: &Cluster, i: usize) -> String {
    let mut url = String::new();
    until("its address", || {
        let printed = cluster.log(i);
        let line = printed.lines().rfind(|line| line.contains("ready to serve objects"));
        url = line.and_then(|l| l.split("url=\"").nth(1)?.split('"').next()).unwrap_or("").into();
        !url.is_empty()
    });
    url
}

/// Reads all files under a directory. Skips a node's unfinished files, which may vanish meanwhile.
fn tree(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(temp_dir) = dirs.pop() {
        for entry in std::fs::read_dir(&temp_dir).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.ends_with("unfinished") {
                continue;
            } else if path.is_dir() {
                dirs.push(path);
            } else {
                let name =
                    path.strip_prefix(dir).expect("the path is inside the directory").to_owned();
                found.insert(name, std::fs::read(&path).unwrap());
            }
        }
    }
    found
}

/// Returns the replicas on a node's disk.
fn copies(cluster: &Cluster, i: usize) -> BTreeMap<PathBuf, Vec<u8>> {
    tree(&cluster.nodes[i].dir.join("objects"))
}

fn noise(seed: usize, length: usize) -> Vec<u8> {
    let mut state = seed as u64 + 1;
    let next = || {
        state =
            state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 56) as u8
    };
    std::iter::repeat_with(next).take(length).collect()
}

#[test]
fn directory_round_trips_after_node_loses_its_data() {
    let mut cluster = Cluster::with_settings(3, &["--listen-s3-urls", "http://127.0.0.1:0"]);
    let aws = Aws::new(&cluster);
    let urls: Vec<String> = (0..3).map(|i| url(&cluster, i)).collect();
    let from = cluster.dir().join("from");
    let back = cluster.dir().join("back");
    for (n, name) in ["large", "a/b c+d&e%20.txt", "a/ä/ö", "a/empty", "same as/a folder"]
        .into_iter()
        .enumerate()
    {
        let path = from.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        let length = [LARGE, 100, 70_000, 0, 65_536][n];
        std::fs::write(path, noise(n, length)).unwrap();
    }
    for n in 0..20 {
        std::fs::write(from.join(format!("a/small-{n}")), noise(n, 1_000 + n)).unwrap();
    }
    let source = from.to_str().unwrap();
    let target = back.to_str().unwrap();
    aws.s3(&urls[0], &["mb", "s3://backup"]);
    aws.s3(&urls[0], &["cp", "--recursive", source, "s3://backup/x"]);
    aws.s3(&urls[1], &["cp", "--recursive", "s3://backup/x", target]);
    assert!(tree(&back) == tree(&from), "the restored tree differs");
    assert_eq!(aws.s3(&urls[2], &["ls", "s3://backup/x/a/"]).lines().count(), 23);

    // A node dies and loses all its data. It also misses the writes made meanwhile.
    let victim = (cluster.leader() + 1) % 3;
    let next = &urls[(victim + 1) % 3];
    let last = &urls[(victim + 2) % 3];
    cluster.kill(victim);
    std::fs::remove_dir_all(&cluster.nodes[victim].dir).unwrap();
    std::fs::remove_dir_all(&back).unwrap();
    std::fs::write(from.join("later"), noise(7, 300_000)).unwrap();
    aws.s3(next, &["cp", &format!("{source}/later"), "s3://backup/x/later"]);
    aws.s3(last, &["cp", "--recursive", "s3://backup/x", target]);
    assert!(tree(&back) == tree(&from), "the tree differs when a node is down");

    std::fs::remove_file(cluster.nodes[victim].dir.with_extension("log")).unwrap();
    cluster.spawn(victim);
    cluster.wait_node(victim);
    let expected_copies = copies(&cluster, (victim + 1) % 3);
    until("all copies", || copies(&cluster, victim) == expected_copies);
    let explained = run(&cluster.endpoints(), &["object", "explain", "backup/x/later"]);
    let printed = text(&explained.stdout);
    assert!(printed.contains("all copies are intact"), "{printed}{}", text(&explained.stderr));

    // The node has all replicas again, so the others may lose theirs as long as a quorum remains.
    std::fs::remove_dir_all(&back).unwrap();
    let other = (victim + 1) % 3;
    cluster.kill(other);
    std::fs::remove_dir_all(cluster.nodes[(victim + 2) % 3].dir.join("objects")).unwrap();
    aws.s3(&url(&cluster, victim), &["cp", "--recursive", "s3://backup/x", target]);
    assert!(tree(&back) == tree(&from), "the tree differs when read from the new copies");

    let keys = block_on(async {
        let key = "synod/s3/upload/".into();
        let range_end = "synod/s3/upload0".into();
        let uploads = pb::RangeRequest { key, range_end, count_only: true, ..Default::default() };
        cluster.kv(victim).range(uploads).await.unwrap().into_inner().count
    });
    assert_eq!(keys, 0, "uploads are left");
}

/// Writes through all nodes while killing several at a time. Every acknowledged object must
/// survive.
fn is_there(nodes: usize, killed: usize) {
    let mut cluster = Cluster::with_settings(nodes, &["--listen-s3-urls", "http://127.0.0.1:0"]);
    let aws = Aws::new(&cluster);
    let urls: Vec<String> = (0..nodes).map(|i| url(&cluster, i)).collect();
    aws.s3(&urls[0], &["mb", "s3://busy"]);
    let urls: Vec<&str> = urls.iter().map(String::as_str).collect();
    let stop = cluster.dir().join("stop");
    let args = [&["-c", WRITER, stop.to_str().unwrap()], &urls[..]].concat();
    let written = std::thread::scope(|scope| {
        let writer = scope.spawn(|| aws.run("python", &args));
        until("the first object", || {
            let objects = ["get", "--prefix", "--keys-only", "--limit=1", "synod/s3/object/busy/"];
            !run(&cluster.endpoints(), &objects).stdout.is_empty()
        });
        // Kill the leader, then the next one before the first has all its replicas again.
        for _ in 0..2 {
            std::thread::sleep(Duration::from_secs(2));
            let leader = cluster.leader();
            let victims: Vec<usize> = (0..killed).map(|n| (leader + n) % nodes).collect();
            victims.iter().for_each(|victim| cluster.kill(*victim));
            std::thread::sleep(Duration::from_millis(500));
            for victim in victims {
                let log = cluster.nodes[victim].dir.with_extension("log");
                std::fs::remove_file(log).unwrap();
                cluster.spawn(victim);
                cluster.wait_node(victim);
            }
        }
        std::fs::write(&stop, "").unwrap();
        writer.join().unwrap()
    });
    assert!(written.lines().count() > 5, "{written}");
    let list = cluster.dir().join("written");
    std::fs::write(&list, &written).unwrap();
    for i in [0, nodes / 2, nodes - 1] {
        aws.run("python", &["-c", READER, &url(&cluster, i), list.to_str().unwrap()]);
    }
    let scrub = run(&cluster.endpoints(), &["object", "scrub"]);
    assert!(scrub.status.success(), "{}{}", text(&scrub.stdout), text(&scrub.stderr));
    // All replicas are repaired, so the maximum tolerated number of nodes can lose their data.
    for i in 0..killed {
        std::fs::remove_dir_all(cluster.nodes[i].dir.join("objects")).unwrap();
    }
    aws.run("python", &["-c", READER, &url(&cluster, nodes - 1), list.to_str().unwrap()]);
}

#[test]
fn acknowledged_objects_survive_node_crashes() {
    is_there(3, 1);
}

/// With seven nodes, large objects are erasure coded.
#[test]
fn acknowledged_objects_survive_two_of_seven_crashing() {
    is_there(7, 2);
}

#[test]
fn boto3_versioning_locks_lifecycle_and_forms_work() {
    let settings = ["--listen-s3-urls", "http://127.0.0.1:0", "--s3-domain", "s3.test"];
    let cluster = Cluster::with_settings(1, &settings);
    Aws::new(&cluster).run("python", &["-c", FEATURES, &url(&cluster, 0)]);
}

#[test]
fn boto3_filters_and_preconditions_are_enforced() {
    let cluster = Cluster::with_settings(1, &["--listen-s3-urls", "http://127.0.0.1:0"]);
    Aws::new(&cluster).run("python", &["-c", CLAIMS, &url(&cluster, 0)]);
}

#[test]
fn access_keys_follow_user_roles_and_deletion() {
    let cluster = Cluster::with_settings(3, &["--listen-s3-urls", "http://127.0.0.1:0"]);
    let mut aws = Aws::new(&cluster);
    let url = url(&cluster, 1);
    aws.s3(&url, &["mb", "s3://photos"]);
    aws.s3(&url, &["mb", "s3://other"]);
    let endpoints = cluster.endpoints();
    let ctl = |args: &[&str]| {
        let all_args = [&["--endpoints", &*endpoints], args].concat();
        let (done, _, reason) = common::output(&common::etcdctl(), &all_args);
        assert!(done, "{args:?}: {reason}");
    };
    ctl(&["role", "add", "pictures"]);
    let keys = ["readwrite", "synod/s3/photos/", "--prefix"];
    ctl(&[&["role", "grant-permission", "pictures"], &keys[..]].concat());
    ctl(&["user", "add", "ann:secret"]);
    ctl(&["user", "grant-role", "ann", "pictures"]);
    let unknown_user = run(&endpoints, &["object", "key", "bob"]);
    assert!(
        !unknown_user.status.success()
            && text(&unknown_user.stderr).contains("The user \"bob\" does not exist"),
        "{unknown_user:?}"
    );
    let pair = run(&endpoints, &["object", "key", "ann"]);
    aws.keys = variables(&text(&pair.stdout));
    let file = cluster.dir().join("file");
    std::fs::write(&file, "data").unwrap();
    let file = file.to_str().unwrap();
    aws.s3(&url, &["cp", file, "s3://photos/x"]);
    assert_eq!(aws.s3(&url, &["ls"]).lines().count(), 1);
    let refused = |reason: &str, args: &[&str]| {
        let (done, printed) =
            aws.try_run("aws", &[&["--endpoint-url", &*url, "s3"], args].concat());
        assert!(!done && printed.contains(reason), "{args:?}: {printed}");
    };
    refused("AccessDenied", &["cp", file, "s3://other/x"]);
    ctl(&["role", "revoke-permission", "pictures", "synod/s3/photos/", "--prefix"]);
    refused("AccessDenied", &["cp", file, "s3://photos/y"]);
    ctl(&["user", "delete", "ann"]);
    refused("InvalidAccessKeyId", &["cp", file, "s3://photos/y"]);
}

#[test]
fn bucket_policy_grants_access_and_is_explained() {
    let cluster = Cluster::with_settings(3, &["--listen-s3-urls", "http://127.0.0.1:0"]);
    let mut aws = Aws::new(&cluster);
    let url = url(&cluster, 1);
    let endpoints = cluster.endpoints();
    let user = ["--endpoints", &*endpoints, "user", "add", "ann:secret"];
    assert!(common::output(&common::etcdctl(), &user).0);
    let file = cluster.dir().join("file");
    std::fs::write(&file, "data").unwrap();
    let file = file.to_str().unwrap();
    aws.s3(&url, &["mb", "s3://photos"]);
    aws.s3(&url, &["cp", file, "s3://photos/x"]);
    let policy = r#"{"Version": "2012-10-17", "Statement": {"Sid": "Ann", "Effect": "Allow",
        "Principal": {"AWS": "ann"}, "Action": "s3:GetObject", "Resource": "arn:aws:s3:::photos/*",
        "Condition": {"IpAddress": {"aws:SourceIp": "127.0.0.0/8"}, "Bool": {"aws:SecureTransport": "false"}}}}"#;
    let put = [
        "--endpoint-url",
        &url,
        "s3api",
        "put-bucket-policy",
        "--bucket",
        "photos",
        "--policy",
        policy,
    ];
    aws.run("aws", &put);
    let explained = run(&endpoints, &["object", "explain", "photos/x", "--as", "ann"]);
    let printed = text(&explained.stdout);
    assert!(printed.contains("s3:GetObject is allowed: the bucket's policy"), "{printed}");
    assert!(printed.contains("s3:PutObject is refused: None of the roles"), "{printed}");
    aws.keys = variables(&text(&run(&endpoints, &["object", "key", "ann"]).stdout));
    assert_eq!(aws.s3(&url, &["cp", "s3://photos/x", "-"]), "data");
    let (done, printed) =
        aws.try_run("aws", &["--endpoint-url", &url, "s3", "cp", file, "s3://photos/y"]);
    assert!(!done && printed.contains("AccessDenied"), "{printed}");
}
