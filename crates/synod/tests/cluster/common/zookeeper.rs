//! A ZooKeeper client that sends and reads raw messages.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;
use synod_testkit::scaled;

/// Builds a message.
#[derive(Default)]
pub struct Message(pub Vec<u8>);

impl Message {
    /// Starts a request with this xid and opcode.
    pub fn request(xid: i32, kind: i32) -> Message {
        Message::default().int(xid).int(kind)
    }

    pub fn bytes(mut self, bytes: &[u8]) -> Message {
        self.0.extend_from_slice(bytes);
        self
    }

    pub fn int(self, number: i32) -> Message {
        self.bytes(&number.to_be_bytes())
    }

    pub fn long(self, number: i64) -> Message {
        self.bytes(&number.to_be_bytes())
    }

    pub fn text(self, text: &str) -> Message {
        self.int(text.len() as i32).bytes(text.as_bytes())
    }
}

pub fn create(xid: i32, path: &str, flags: i32) -> Message {
    let open = Message::request(xid, 1).text(path).text("data").int(1).int(31);
    open.text("world").text("anyone").int(flags)
}

/// Sends a four-letter command, and returns the response.
pub fn four_letter(address: &str, command: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address)?;
    let mut response = String::new();
    stream.set_read_timeout(Some(scaled(Duration::from_secs(20))))?;
    stream.write_all(command.as_bytes())?;
    stream.read_to_string(&mut response)?;
    Ok(response)
}

/// A response, consumed from the start.
pub struct Answer(pub Vec<u8>);

impl Answer {
    pub fn take<const N: usize>(&mut self) -> [u8; N] {
        let bytes = self.0[..N].try_into().unwrap();
        self.0.drain(..N);
        bytes
    }

    pub fn int(&mut self) -> i32 {
        i32::from_be_bytes(self.take())
    }

    pub fn long(&mut self) -> i64 {
        i64::from_be_bytes(self.take())
    }

    pub fn text(&mut self) -> String {
        let length = self.int() as usize;
        String::from_utf8(self.0.drain(..length).collect()).unwrap()
    }
}

pub struct Client {
    pub stream: TcpStream,
    pub session: i64,
    pub password: Vec<u8>,
}

impl Client {
    /// Opens or resumes a session.
    pub fn connect(address: &str, session: i64, password: &[u8]) -> Client {
        Client::with_timeout(address, session, password, 6_000)
    }

    pub fn with_timeout(address: &str, session: i64, password: &[u8], timeout_ms: i32) -> Client {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(scaled(Duration::from_secs(20)))).unwrap();
        let mut client = Client { stream, session: 0, password: Vec::new() };
        let hello = Message::default().int(0).long(0).int(timeout_ms).long(session);
        client.send(hello.int(password.len() as i32).bytes(password).bytes(&[0]));
        let mut welcome = client.receive().unwrap();
        let version = welcome.int();
        let timeout = welcome.int();
        client.session = welcome.long();
        assert_eq!((version, timeout), (0, if client.session == 0 { 0 } else { timeout_ms }));
        assert_eq!(welcome.int(), 16);
        client.password = welcome.take::<16>().to_vec();
        client
    }

    pub fn send(&mut self, message: Message) {
        let length = (message.0.len() as u32).to_be_bytes();
        self.stream.write_all(&[&length[..], &message.0].concat()).unwrap();
    }

    /// Reads the next message, or returns `None` if the connection has closed.
    pub fn receive(&mut self) -> Option<Answer> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length).ok()?;
        let mut message = vec![0; u32::from_be_bytes(length) as usize];
        self.stream.read_exact(&mut message).ok()?;
        Some(Answer(message))
    }

    /// Reads the next message, and returns its xid, zxid, error code and body.
    pub fn reply(&mut self) -> ((i32, i64, i32), Answer) {
        let mut answer = self.receive().unwrap();
        ((answer.int(), answer.long(), answer.int()), answer)
    }

    /// Waits for the server to end the connection. A timeout does not count.
    pub fn is_closed(&mut self) -> bool {
        match self.stream.read(&mut [0]) {
            Ok(count) => count == 0,
            Err(e) => e.kind() == std::io::ErrorKind::ConnectionReset,
        }
    }

    /// Sends a request, and returns its error code and the body of its response.
    pub fn call(&mut self, request: Message) -> (i32, Answer) {
        self.send(request);
        let ((xid, _, error), body) = self.reply();
        assert_ne!(xid, -1, "an unexpected event");
        (error, body)
    }

    /// Sends a request, and returns the paths of the events that precede its response.
    pub fn events_before(&mut self, request: Message) -> Vec<String> {
        self.send(request);
        let mut paths = Vec::new();
        while let ((-1, _, _), mut event) = self.reply() {
            let _kind = event.int();
            let _state = event.int();
            paths.push(event.text());
        }
        paths
    }

    /// The paths of the events for all changes so far.
    pub fn events(&mut self) -> Vec<String> {
        self.events_before(Message::request(1, 9).text("/"))
    }
}

pub fn get_data(path: &str) -> Message {
    Message::request(1, 4).text(path).bytes(&[0])
}

pub fn set_data(path: &str, data: &str) -> Message {
    Message::request(1, 5).text(path).text(data).int(-1)
}

/// Combines requests into a `multi` (14) or a `multiRead` (22).
pub fn batch(kind: i32, requests: impl IntoIterator<Item = Message>) -> Message {
    let mut message = Message::request(1, kind);
    for Message(request) in requests {
        message = message.bytes(&request[4..8]).bytes(&[0]).int(-1).bytes(&request[8..]);
    }
    message.int(-1).bytes(&[1]).int(-1)
}
