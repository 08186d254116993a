//! Dynamic updates (RFC 2136) over TCP, signed with TSIG. The zone is read by a transfer, because a
//! query cannot tell a host's own records from those of a wildcard.

use crate::provider::{RECORDS_MAX, too_large};
use crate::{describe, unix_s};
use base64::prelude::{BASE64_STANDARD, Engine};
use hickory_proto::op::{Message, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::name::CNAME;
use hickory_proto::rr::rdata::tsig::TsigAlgorithm;
use hickory_proto::rr::rdata::{A, AAAA, TXT};
use hickory_proto::rr::{self, DNSClass, Name, RData, RecordType, TSigVerifier, TSigner};
use std::net::IpAddr;
use synod_public_dns::{Data, Record, Update};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The difference between the clocks that a signature tolerates, as RFC 8945 recommends.
const FUDGE_S: u16 = 300;

pub(crate) struct NameServer {
    address: String,
    zone: Name,
    signer: TSigner,
}

/// The responses to one request.
struct Responses {
    stream: TcpStream,
    verifier: TSigVerifier,
}

fn parse_name(name: &str) -> Result<Name, String> {
    Name::from_ascii(format!("{}.", name.trim_end_matches('.'))).map_err(describe)
}

fn format_name(name: &Name) -> String {
    name.to_ascii().trim_end_matches('.').to_ascii_lowercase()
}

fn decode(record: &rr::Record) -> Record {
    let data = match &record.data {
        RData::A(address) => Data::Address(address.0.into()),
        RData::AAAA(address) => Data::Address(address.0.into()),
        RData::CNAME(target) => Data::Alias(format_name(&target.0)),
        RData::TXT(text) => {
            Data::Text(String::from_utf8_lossy(&text.txt_data.concat()).into_owned())
        }
        RData::NS(_) => Data::Delegation,
        _ => Data::Other,
    };
    let name = format_name(&record.name);
    Record { name, data, ttl_s: record.ttl, id: String::new(), options: Default::default() }
}

fn encode(record: &Record) -> Result<rr::Record, String> {
    let data = match &record.data {
        Data::Address(IpAddr::V4(address)) => RData::A(A(*address)),
        Data::Address(IpAddr::V6(address)) => RData::AAAA(AAAA(*address)),
        Data::Alias(target) => RData::CNAME(CNAME(parse_name(target)?)),
        Data::Text(text) => RData::TXT(TXT::new(vec![text.clone()])),
        Data::Delegation | Data::Other => return Err("such a record is never changed".into()),
    };
    Ok(rr::Record::from_rdata(parse_name(&record.name)?, record.ttl_s, data))
}

impl Responses {
    async fn read(&mut self) -> Result<Message, String> {
        let length = self.stream.read_u16().await.map_err(describe)?;
        let mut bytes = vec![0; usize::from(length)];
        self.stream.read_exact(&mut bytes).await.map_err(describe)?;
        let message = Message::from_vec(&bytes).map_err(describe)?;
        let code = message.metadata.response_code;
        if code != ResponseCode::NoError {
            return Err(format!(
                "the server answers {code:?}; check the key, the clocks, and that the key may update and transfer the zone"
            ));
        }
        self.verifier
            .verify(&bytes)
            .map_err(|e| format!("the response has no valid signature: {e}"))?;
        Ok(message)
    }
}

impl NameServer {
    pub fn new(
        address: &str,
        zone: &str,
        key_name: &str,
        secret: &str,
    ) -> Result<NameServer, String> {
        let key = BASE64_STANDARD.decode(secret).map_err(|_| "the key's secret is not base64")?;
        let signer = TSigner::new(key, TsigAlgorithm::HmacSha256, parse_name(key_name)?, FUDGE_S);
        Ok(NameServer {
            address: address.into(),
            zone: parse_name(zone)?,
            signer: signer.map_err(describe)?,
        })
    }

    async fn send(&self, mut request: Message, kind: RecordType) -> Result<Responses, String> {
        request.add_query(Query::query(self.zone.clone(), kind));
        let verifier = request.finalize(&self.signer, unix_s()).map_err(describe)?;
        let verifier = verifier.ok_or("the request cannot be signed")?;
        let bytes = request.to_vec().map_err(describe)?;
        let length = u16::try_from(bytes.len()).map_err(describe)?.to_be_bytes();
        let stream = TcpStream::connect(self.address.as_str()).await;
        let mut stream = stream.map_err(|e| format!("{}: {e}", self.address))?;
        stream.write_all(&[&length[..], &bytes[..]].concat()).await.map_err(describe)?;
        Ok(Responses { stream, verifier })
    }

    pub async fn list(&self) -> Result<Vec<Record>, String> {
        let mut responses = self.send(Message::query(), RecordType::AXFR).await?;
        let mut records = Vec::new();
        let mut count = 0;
        let mut bounds = 0;
        // A transfer begins and ends with the zone's SOA record.
        while bounds < 2 {
            let answers = responses.read().await?.answers;
            bounds += answers.iter().filter(|one| one.record_type() == RecordType::SOA).count();
            count += answers.len();
            if count > RECORDS_MAX {
                return Err(too_large());
            }
            records.extend(answers.iter().map(decode));
        }
        Ok(records)
    }

    pub async fn apply(&self, update: &Update) -> Result<(), String> {
        let mut request = Message::query();
        request.metadata.op_code = OpCode::Update;
        for record in &update.remove {
            // This class removes only the record with the same data.
            let mut removal = encode(record)?;
            (removal.dns_class, removal.ttl) = (DNSClass::NONE, 0);
            request.add_authority(removal);
        }
        for record in &update.add {
            request.add_authority(encode(record)?);
        }
        self.send(request, RecordType::SOA).await?.read().await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_and_markers_survive_the_wire() {
        for (name, data) in [
            ("*.a.test", Data::Address("2001:db8::1".parse().unwrap())),
            ("_synod._acme-challenge.a.test", Data::Text("synod-owner=1 x".into())),
            ("xn--bcher-kva.a.test", Data::Alias("b.test".into())),
        ] {
            let record = Record {
                name: name.into(),
                data,
                ttl_s: 10,
                id: String::new(),
                options: Default::default(),
            };
            let bytes = Message::query().add_answer(encode(&record).unwrap()).to_vec().unwrap();
            assert_eq!(decode(&Message::from_vec(&bytes).unwrap().answers[0]), record);
        }
    }
}
