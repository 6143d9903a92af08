//! Guests of a shared map that do not keep to the protocol. None gets more rights than it has proved, and none harms another.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

use raftmap::kv::{Command, ReadSnapshotRequest, RequestId, SessionId};
use raftmap::storage::os::socket::send_with_file;
use raftmap::wire::client::{Query, Refusal, Request, RequestBody, ResponseBody, decode_response};
use raftmap::wire::protocol::RELEASE;
use raftmap::wire::sharing::{GuestHello, HostAnswer, append_frame, decode_answer};
use support::{DEADLINE, eventually_blocking, noise};

use crate::shared_maps::{open, read_snapshots, sessions};

struct BareGuest(UnixStream);

impl BareGuest {
    fn connect(dir: &Path) -> Self {
        let stream = UnixStream::connect(dir.join("SOCKET")).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        Self(stream)
    }

    fn greet(&mut self, hello: GuestHello, proof: &File) -> HostAnswer {
        send_with_file(self.0.as_fd(), &hello.encode().unwrap(), proof.as_fd()).unwrap();
        decode_answer(&self.read_frame()).unwrap()
    }

    fn join(dir: &Path, may_write: bool) -> Self {
        let mut guest = Self::connect(dir);
        let proof = File::options().read(true).write(may_write).open(dir.join("NODE")).unwrap();
        guest.greet(GuestHello::new(false), &proof).unwrap();
        guest
    }

    fn read_frame(&mut self) -> Vec<u8> {
        let mut length = [0; 4];
        self.0.read_exact(&mut length).unwrap();
        let mut body = vec![0; u32::from_le_bytes(length) as usize];
        self.0.read_exact(&mut body).unwrap();
        body
    }

    fn call(&mut self, body: RequestBody) -> Result<ResponseBody, Refusal> {
        self.0.write_all(&frames([body])).unwrap();
        decode_response(&self.read_frame()).unwrap().body
    }

    fn open_session(&mut self) -> SessionId {
        let Ok(ResponseBody::Opened { session }) = self.call(RequestBody::Open) else { panic!("no session") };
        session
    }

    fn assert_is_disconnected(mut self) {
        let ended = self.0.read_to_end(&mut Vec::new());
        assert!(ended.is_ok() || ended.unwrap_err().kind() == std::io::ErrorKind::ConnectionReset);
    }
}

fn frames(bodies: impl IntoIterator<Item = RequestBody>) -> Vec<u8> {
    let mut frames = Vec::new();
    for (id, body) in (1..).zip(bodies) {
        append_frame(&mut frames, &Request { id, body }).unwrap();
    }
    frames
}

fn delete(session: SessionId) -> RequestBody {
    let id = RequestId { session, sequence: 1, acked_below: 1 };
    RequestBody::Write(raftmap::kv::Write { id, command: Command::Delete { key: "key".into() } })
}

#[test]
fn the_host_enforces_the_rights_that_a_descriptor_proves() {
    let dir = tempfile::tempdir().unwrap();
    let host = open(dir.path());
    host.put("key", "value").unwrap();
    let mut writer = BareGuest::join(dir.path(), true);
    let theirs = writer.open_session();

    let mut reader = BareGuest::join(dir.path(), false);
    for write in
        [RequestBody::Open, delete(theirs), RequestBody::Close { session: theirs }, RequestBody::Compact]
    {
        assert_eq!(reader.call(write), Err(Refusal::NotAllowed));
    }
    assert!(host.get("key").unwrap().is_some());
    assert!(matches!(writer.call(delete(theirs)), Ok(ResponseBody::Written { .. })));

    let refusal = |hello, proof: &File| BareGuest::connect(dir.path()).greet(hello, proof).unwrap_err();
    assert!(refusal(GuestHello::new(false), &tempfile::tempfile().unwrap()).contains("different files"));
    let mut unproved = BareGuest::connect(dir.path());
    unproved.0.write_all(&GuestHello::new(false).encode().unwrap()).unwrap();
    assert!(decode_answer(&unproved.read_frame()).unwrap().is_err());
}

/// Sends `hello` as its bytes are, with the proof of a writer, and returns the connection and the answer's body.
fn greet_with_bytes(dir: &Path, hello: &[u8]) -> (BareGuest, Vec<u8>) {
    let mut guest = BareGuest::connect(dir);
    let proof = File::options().read(true).write(true).open(dir.join("NODE")).unwrap();
    send_with_file(guest.0.as_fd(), hello, proof.as_fd()).unwrap();
    let answer = guest.read_frame();
    (guest, answer)
}

const HELLO_MAGIC: &[u8] = b"RAFTGUES\0\0\0\0\0\0\0\0\0\0\0\0\0";

#[test]
fn a_guest_of_a_later_release_with_unknown_fields_and_requests_is_served() {
    let dir = tempfile::tempdir().unwrap();
    let host = open(dir.path());
    host.put("key", "value").unwrap();

    // It may host, reads views of the layout 99, and has the unknown field 77, also within its wish.
    let hello = b"\x08\x060.99.0\x03\x01\x01\x01\x02\x08\x01\x02\x01\x01\x63\x4d\x01?\x4d\x03new";
    let (mut guest, answer) = greet_with_bytes(dir.path(), &[HELLO_MAGIC, hello].concat());
    assert_eq!(decode_answer(&answer).unwrap().unwrap().views, None);

    guest.0.write_all(b"\x04\0\0\0\x07\xc8ab").unwrap();
    let refused = decode_response(&guest.read_frame()).unwrap();
    assert!(
        matches!((refused.id, refused.body), (7, Err(Refusal::Unsupported { why })) if why.contains(RELEASE))
    );

    let session = guest.open_session();
    guest.call(delete(session)).unwrap();
    assert_eq!(host.get("key").unwrap(), None);
}

#[test]
fn a_guest_of_another_protocol_is_refused_with_both_releases_in_the_form_that_it_shows() {
    let dir = tempfile::tempdir().unwrap();
    let host = open(dir.path());
    let of_0_9 = b"RAFTGUES\x01\0\0\0\x05\0\0\0\x07\0\0\0\x01".to_vec();
    let of_later = [HELLO_MAGIC, b"\x09\x051.2.3???"].concat();

    for (hello, theirs, later) in [(of_0_9, "0.9.0", RELEASE), (of_later, "1.2.3", "1.2.3")] {
        let (guest, answer) = greet_with_bytes(dir.path(), &hello);
        assert_eq!(
            String::from_utf8(answer).unwrap(),
            format!(
                "RAFTHOST\x01\0\0\0\x01this process runs raftmap {theirs}, and the host runs raftmap {RELEASE}, which speaks \
                 another protocol: restart all processes that use the map with raftmap {later}"
            )
        );
        guest.assert_is_disconnected();
    }
    host.put("key", "value").unwrap();
}

#[test]
fn garbage_ends_only_its_own_connection() {
    let dir = tempfile::tempdir().unwrap();
    let [_host, guest] = [(); 2].map(|()| open(dir.path()));
    let mut stranger = BareGuest::connect(dir.path());
    stranger.0.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    stranger.assert_is_disconnected();
    let no_request = [&100_u32.to_le_bytes()[..], &[0xff; 100]].concat();
    for garbage in [u32::MAX.to_le_bytes().to_vec(), no_request] {
        let mut bare = BareGuest::join(dir.path(), true);
        bare.0.write_all(&garbage).unwrap();
        bare.assert_is_disconnected();
    }
    guest.put("key", "value").unwrap();
}

#[test]
fn a_guest_that_floods_and_never_reads_is_held_back_and_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let [host, guest] = [(); 2].map(|()| open(dir.path()).with_deadline(DEADLINE));
    host.put("large", noise(1_u64, 1 << 20)).unwrap();
    let _silent = BareGuest::connect(dir.path());
    let mut flooder = BareGuest::join(dir.path(), true);
    let snapshots = (0..5_000)
        .map(|token| RequestBody::Read(Query::Snapshot(ReadSnapshotRequest::Open { token }.into())));
    let opens = std::iter::repeat_n(RequestBody::Open, 2_000);
    // Their responses would take 200 GiB.
    let gets = std::iter::repeat_n(RequestBody::Read(Query::Get { key: "large".into() }), 200_000);
    let flood = frames(snapshots.chain(opens).chain(gets));
    let connection = flooder.0.try_clone().unwrap();
    let flooding = std::thread::spawn(move || flooder.0.write_all(&flood));

    eventually_blocking("the flood", || {
        (read_snapshots(&host) == 1_024 && sessions(&host) == 17).then_some(())
    });
    guest.put("key", "value").unwrap();
    assert!(guest.snapshot().unwrap().get("large").unwrap().is_some());
    assert!(!flooding.is_finished());
    connection.shutdown(std::net::Shutdown::Both).unwrap();
    flooding.join().unwrap().unwrap_err();
    eventually_blocking("the release", || ([sessions(&host), read_snapshots(&host)] == [2, 0]).then_some(()));
}

#[cfg(target_os = "linux")]
#[test]
fn connections_that_pile_up_leave_the_host_its_descriptors() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    crate::child::run_in_own_process(|dir| {
        let limits = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: Some(128), ..limits }).unwrap();
        let [_host, guest] = [(); 2].map(|()| open(dir));
        setrlimit(Resource::Nofile, limits).unwrap();
        let _readers = [(); 8].map(|()| BareGuest::join(dir, false));
        let proof = File::open(dir.join("NODE")).unwrap();
        assert!(
            BareGuest::connect(dir).greet(GuestHello::new(false), &proof).unwrap_err().contains("ulimit -n")
        );
        let descriptors = || std::fs::read_dir("/proc/self/fd").unwrap().count();
        let before = descriptors();
        let _silent = [(); 200].map(|()| BareGuest::connect(dir));
        for _ in 0..20 {
            guest.put("key", "value").unwrap();
        }
        assert!(descriptors() <= before + 200 + 64);
    });
}
