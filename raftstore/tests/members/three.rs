//! Clusters with several members, connected over loopback.

use crate::member::{Member, State};
use prost::Message as _;
use raftstore::identity::member_id;
use raftstore::membership::{self, Change};
use raftstore::{
    AllowedNames, Config, Leadership, Listener, ProposeChangeError, RequestError, Start, TlsFiles,
};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use tempfile::TempDir;

/// The directory and the socket of one member, which stay the same when the member restarts.
struct Seat {
    dir: TempDir,
    id: u64,
    listener: TcpListener,
    start: Start,
    tls: Option<TlsFiles>,
}

impl Seat {
    fn config(&self) -> Config {
        Config {
            dir: self.dir.path().join("log"),
            start: self.start.clone(),
            force_new_cluster: false,
            heartbeat: Duration::from_millis(20),
            election: Duration::from_millis(200),
            listeners: vec![Listener::Tcp(self.listener.try_clone().unwrap())],
            learners_max: 1,
            connected_for: Some(Duration::ZERO),
            tls: self.tls.clone(),
        }
    }

    fn start(&self, state: State) -> Member {
        Member::start(self.config(), state)
    }
}

fn address(scheme: &str) -> (TcpListener, membership::Member) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let peer_urls = vec![format!("{scheme}://{}", listener.local_addr().unwrap())];
    let id = member_id(&peer_urls, "test", None);
    (listener, membership::Member { id, name: format!("{id:x}"), peer_urls, ..Default::default() })
}

fn founders(scheme: &str, count: usize, tls: Option<TlsFiles>) -> Vec<Seat> {
    let addresses: Vec<_> = (0..count).map(|_| address(scheme)).collect();
    let members: Vec<_> = addresses.iter().map(|(_, member)| member.clone()).collect();
    let seat = |(listener, member): (TcpListener, membership::Member)| Seat {
        dir: tempfile::tempdir().unwrap(),
        id: member.id,
        listener,
        start: Start::Found { id: member.id, members: members.clone() },
        tls: tls.clone(),
    };
    addresses.into_iter().map(seat).collect()
}

/// Starts members at the same time, because a member that creates a cluster waits until the other members answer.
fn start(seats: &[Seat]) -> Vec<Member> {
    std::thread::scope(|scope| {
        let starting: Vec<_> =
            seats.iter().map(|seat| scope.spawn(|| seat.start(State::default()))).collect();
        starting.into_iter().map(|member| member.join().unwrap()).collect()
    })
}

/// Waits for a leader among `members`, and returns its position in the list and its permission to append.
fn leader(members: &[Member]) -> (usize, Leadership) {
    loop {
        let position = |id| members.iter().position(|member| member.id() == id);
        let first = members[0].wait("a leader", |state| position(state.leader).is_some());
        let at = position(first.leader).unwrap();
        // On a busy machine, another member may be elected before this member learns that it leads.
        let settled = members[at].wait("leadership", |state| {
            state.leadership.is_some() || ![0, first.leader].contains(&state.leader)
        });
        if let Some(leadership) = settled.leadership {
            return (at, leadership);
        }
    }
}

/// Writes `count` entries. An entry that was lost in an election is written again.
fn write(members: &[Member], count: usize) {
    for number in 0..count {
        loop {
            let (at, leadership) = leader(members);
            if members[at].write(leadership, format!("entry {number}")) {
                break;
            }
        }
    }
}

/// Changes the membership, retrying until the leader accepts the change.
fn change(members: &[Member], change: &Change) {
    use ProposeChangeError::{NotCaughtUp, NotLeader, Unhealthy};
    while let Err(error) = run(members[leader(members).0].handle.change(change.clone())) {
        assert!(matches!(error, NotCaughtUp | NotLeader | Unhealthy), "{error}");
    }
}

/// Adds a learner that is not started yet.
fn add_learner(members: &[Member], joiner: membership::Member, listener: TcpListener) -> Seat {
    let id = joiner.id;
    change(members, &Change::Add(membership::Member { learner: true, ..joiner }));
    let known = &members[leader(members).0].handle;
    let start = Start::Join { id, cluster: known.cluster_id(), members: known.membership().members.clone() };
    Seat { dir: tempfile::tempdir().unwrap(), id, listener, start, tls: None }
}

fn run<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

#[test]
fn three_members_agree_and_go_on_without_the_leader() {
    let seats = founders("http", 3, None);
    let mut members: Vec<Member> = start(&seats);
    write(&members, 20);
    for member in &members {
        member.wait("all entries", |state| state.entries.len() == 20);
        let read = member.handle.read_index();
        member.wait("a read on any member", |state| state.readable >= read);
    }
    // A follower's request reaches the leader's state machine. If the leader sends no answer, the follower gets an error.
    let (at, _) = leader(&members);
    for member in &members {
        assert_eq!(run(member.handle.request("hello".into())).unwrap(), "hello: 20");
    }
    assert_eq!(run(members[(at + 1) % 3].handle.request("no answer".into())), Err(RequestError::Unknown));

    let stopped = members.remove(at).stop();
    write(&members, 5);
    members.push(seats[at].start(stopped));
    members[2].wait("the entries it has missed", |state| state.entries.len() == 25);
    let entries = members[0].state().entries;
    assert!(members.iter().all(|member| member.state().entries == entries));
}

#[test]
fn new_members_take_the_places_of_others_while_one_is_away_that_follows_them_later() {
    let seats = founders("http", 3, None);
    let mut members = start(&seats);
    write(&members, 30);
    let away = members.pop().unwrap().stop();
    for gone in &seats[..2] {
        let (listener, joiner) = address("http");
        let seat = add_learner(&members, joiner, listener);
        let joined = seat.start(State::default());
        joined.wait("the snapshot", |state| state.entries.len() == 30 && state.snapshots == 1);
        members.push(joined);
        change(&members, &Change::Promote(seat.id));
        change(&members, &Change::Remove(gone.id));
        let gone = members.remove(0);
        gone.wait("its removal", |state| state.removed);
        gone.stop();
    }
    write(&members, 2);

    // The returning member knows none of the current members, and can learn of them only from the leader.
    let back = seats[2].start(away);
    back.wait("the entries it has missed", |state| state.entries.len() == 32);
    let read = back.handle.read_index();
    back.wait("a read", |state| state.readable >= read);
}

#[test]
fn a_member_that_starts_knows_who_has_left_before_it_leads() {
    let seats = founders("http", 1, None);
    let members = vec![seats[0].start(State::default())];
    write(&members, 1);
    let learner = membership::Member { learner: true, ..address("http").1 };
    run(members[0].handle.change(Change::Add(learner.clone()))).unwrap();
    run(members[0].handle.change(Change::Remove(learner.id))).unwrap();
    members.into_iter().for_each(|member| drop(member.stop()));

    // The state machine has synced nothing, so only the log records the removal.
    let member = seats[0].start(State::default());
    member.wait("the log", |state| !state.entries.is_empty());
    assert_eq!(member.handle.membership().members.len(), 1);
}

#[test]
fn a_member_that_lost_the_others_for_good_goes_on_alone() {
    let seats = founders("http", 3, None);
    let members: Vec<Member> = start(&seats);
    write(&members, 10);
    members[0].wait("all entries", |state| state.entries.len() == 10);
    let states: Vec<State> = members.into_iter().map(Member::stop).collect();
    let config = Config { force_new_cluster: true, ..seats[0].config() };
    let alone = vec![Member::start(config, states[0].clone())];
    write(&alone, 1);
    assert_eq!(alone[0].state().entries.len(), 11);
    assert_eq!(alone[0].handle.membership().members.len(), 1);
    let state = alone.into_iter().next().unwrap().stop();

    // The member stays alone after a restart without `force_new_cluster`.
    let alone = vec![seats[0].start(state)];
    write(&alone, 1);
}

/// Serial number of the certificate that every CA has revoked.
const REVOKED: u64 = 7;
/// Serial numbers of certificates that are valid for only one side of a connection.
const FOR_SERVERS: u64 = 1001;
const FOR_CLIENTS: u64 = 1002;

/// Writes a CA, and one certificate for 127.0.0.1 for each of the serial numbers.
fn certificates<const N: usize>(dir: &TempDir, name: &str, serials: [u64; N]) -> [TlsFiles; N] {
    use rcgen::{
        BasicConstraints, CertificateParams, CertificateRevocationListParams, ExtendedKeyUsagePurpose, IsCa,
        Issuer, KeyIdMethod, KeyPair, RevokedCertParams, SerialNumber,
    };
    let authority_key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = params.self_signed(&authority_key).unwrap();
    let issuer = Issuer::new(params, authority_key);
    let now = SystemTime::now();
    let revoked = RevokedCertParams {
        serial_number: SerialNumber::from(REVOKED),
        revocation_time: now.into(),
        reason_code: None,
        invalidity_date: None,
    };
    let revocations = CertificateRevocationListParams {
        this_update: now.into(),
        next_update: (now + Duration::from_secs(3600)).into(),
        crl_number: SerialNumber::from(1_u64),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let write = |kind: &str, text: String| -> PathBuf {
        let path = dir.path().join(format!("{name}-{kind}.pem"));
        std::fs::write(&path, text).unwrap();
        path
    };
    let authority = write("authority", authority.pem());
    let revocations = write("revocations", revocations.signed_by(&issuer).unwrap().pem().unwrap());
    serials.map(|serial| {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        params.serial_number = Some(SerialNumber::from(serial));
        params.extended_key_usages = match serial {
            FOR_SERVERS => vec![ExtendedKeyUsagePurpose::ServerAuth],
            FOR_CLIENTS => vec![ExtendedKeyUsagePurpose::ClientAuth],
            _ => Vec::new(),
        };
        TlsFiles {
            certificate: write(
                &format!("certificate-{serial}"),
                params.signed_by(&key, &issuer).unwrap().pem(),
            ),
            key: write(&format!("key-{serial}"), key.serialize_pem()),
            for_clients: None,
            authority: Some(authority.clone()),
            revocations: Some(revocations.clone()),
            names: AllowedNames::default(),
        }
    })
}

#[test]
fn members_with_certificates_work_together_and_refuse_those_that_are_foreign_or_revoked() {
    let dir = tempfile::tempdir().unwrap();
    let [good, revoked, server, client] = certificates(&dir, "good", [1, REVOKED, FOR_SERVERS, FOR_CLIENTS]);
    let [foreign] = certificates(&dir, "foreign", [1]);
    let mut seats = founders("https", 3, Some(good.clone()));
    let mut members: Vec<Member> = start(&seats[..2]);
    // A member that allows only these names refuses the certificates of the other members.
    let names = AllowedNames { common: vec!["another".to_owned()], ..AllowedNames::default() };
    let choosy = TlsFiles { names, ..good };
    for refused in [foreign, revoked, choosy] {
        seats[2].tls = Some(refused);
        let stranger = seats[2].start(State::default());
        write(&members, 10);
        assert_eq!(stranger.state().leader, 0);
        assert!(stranger.state().entries.is_empty());
        stranger.stop();
    }
    let names = AllowedNames { hosts: vec!["127.0.0.1".to_owned()], ..AllowedNames::default() };
    let for_clients = Some((client.certificate, client.key));
    seats[2].tls = Some(TlsFiles { names, for_clients, ..server });
    members.push(seats[2].start(State::default()));
    members[2].wait("all entries", |state| state.entries.len() == 30);
}

/// A list of members as one member sends it to another.
#[derive(Clone, PartialEq, prost::Message)]
struct Roster {
    #[prost(uint64, tag = "1")]
    cluster: u64,
    #[prost(message, required, tag = "2")]
    membership: membership::Membership,
}

impl Roster {
    fn answer(&self) -> Vec<u8> {
        let roster = self.encode_to_vec();
        let (length, checksum) = (roster.len() as u32, crc32c::crc32c(&roster));
        [&[WELCOME], &length.to_be_bytes()[..], &checksum.to_be_bytes(), &roster].concat()
    }
}

/// Numbers that the protocol uses for three channels, and for three answers to the greeting (a connection's first message).
const URGENT: u8 = 1;
const SNAPSHOTS: u8 = 4;
const ROSTER: u8 = 5;
const WELCOME: u8 = 0;
const OTHER_CLUSTER: u8 = 1;
const REMOVED: u8 = 3;

/// Reads a greeting: its channel, and the member that sends it.
fn greeting(stream: &mut TcpStream) -> std::io::Result<(u8, u64)> {
    let mut fixed = [0; 38];
    stream.read_exact(&mut fixed)?;
    let url_bytes = u16::from_be_bytes([fixed[36], fixed[37]]);
    stream.read_exact(&mut vec![0; url_bytes.into()])?;
    Ok((fixed[9], u64::from_be_bytes(fixed[20..28].try_into().unwrap())))
}

/// Tells each member that connects to this listener that the member was removed from the cluster. Returns when each member has
/// reconnected several times.
fn pretend_to_have_removed(members: &[&Member], listener: &TcpListener) {
    // The member that used this listener left it non-blocking.
    listener.set_nonblocking(false).unwrap();
    let mut calls: BTreeMap<u64, usize> = members.iter().map(|member| (member.id(), 0)).collect();
    while calls.values().any(|count| *count < 3) {
        let (mut stream, _) = listener.accept().unwrap();
        let answer = match greeting(&mut stream) {
            Ok((ROSTER, _)) => {
                let removed = calls.keys().copied().collect();
                let membership = membership::Membership { removed, ..Default::default() };
                Roster { cluster: members[0].handle.cluster_id(), membership }.answer()
            }
            Ok((channel, from)) => {
                *calls.get_mut(&from).unwrap() += usize::from(channel == URGENT);
                vec![REMOVED]
            }
            Err(_) => continue,
        };
        // The member may have gone.
        stream.write_all(&answer).ok();
    }
}

#[test]
fn a_member_believes_that_it_was_removed_only_if_the_others_prove_it() {
    let dir = tempfile::tempdir().unwrap();
    let [certificate] = certificates(&dir, "good", [1]);
    for (scheme, tls) in [("http", None), ("https", Some(certificate))] {
        let seats = founders(scheme, 3, tls);
        let mut members: Vec<Member> = start(&seats);
        write(&members, 1);
        let stopped = members.pop().unwrap().stop();
        pretend_to_have_removed(&members.iter().collect::<Vec<_>>(), &seats[2].listener);
        // Once both members have this entry, they have handled all of the impostor's answers.
        write(&members, 1);
        for member in &members {
            assert!(!member.wait("all entries", |state| state.entries.len() == 2).removed, "{scheme}");
        }
        // A member that was down when it was removed learns of its removal from the other members.
        change(&members, &Change::Remove(seats[2].id));
        seats[2].start(stopped).wait("the removal", |state| state.removed);
    }
}

#[test]
fn a_member_that_has_lost_its_data_does_not_start_with_an_empty_directory() {
    /// Delay of a slow connection. Members wait longer than this for an answer.
    const DELAY: Duration = Duration::from_millis(500);
    let ((listener, other), (_, lost)) = (address("http"), address("http"));
    let lost = membership::Member { level: 1, ..lost };
    let membership = membership::Membership::new(vec![other.clone(), lost.clone()]);
    let roster = Roster { cluster: 1, membership: membership.clone() };
    std::thread::spawn(move || {
        while let Ok((mut stream, _)) = listener.accept() {
            greeting(&mut stream).unwrap();
            std::thread::sleep(DELAY);
            stream.write_all(&roster.answer()).unwrap();
        }
    });
    for start in [
        Start::Found { id: lost.id, members: membership.members },
        Start::Ask { peer_urls: lost.peer_urls, others: other.peer_urls },
    ] {
        let dir = tempfile::tempdir().unwrap();
        let config = Config {
            dir: dir.path().to_owned(),
            start,
            force_new_cluster: false,
            heartbeat: Duration::from_secs(1),
            election: Duration::from_secs(60),
            listeners: Vec::new(),
            learners_max: 1,
            connected_for: None,
            tls: None,
        };
        let refused = raftstore::open(config).err().unwrap();
        assert!(refused.to_string().contains("has already been bootstrapped"), "{refused}");
    }
}

#[test]
fn callers_that_say_nothing_keep_no_member_out() {
    /// More callers than the number of connections that a member accepts.
    const CALLERS: usize = 260;
    let seats = founders("http", 1, None);
    let _member = seats[0].start(State::default());
    let address = seats[0].listener.local_addr().unwrap();
    let _silent: Vec<_> = (0..CALLERS).map(|_| TcpStream::connect(address).unwrap()).collect();
    let mut caller = TcpStream::connect(address).unwrap();
    // A member closes the connection of a silent caller after ten seconds at the latest.
    caller.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
    caller.write_all(&[&b"raftpeer"[..], &[1, ROSTER, 0, 0], &[0; 26]].concat()).unwrap();
    let mut answer = [u8::MAX];
    caller.read_exact(&mut answer).expect("there is a place");
    assert_eq!(answer, [WELCOME]);
}

#[test]
fn a_member_with_a_full_disk_leaves_the_leadership_to_one_with_space() {
    let seats = founders("http", 3, None);
    let mut members: Vec<Member> = start(&seats);
    write(&members, 1);
    let full = members[leader(&members).0].id();
    let leads = |member: &Member, id| member.wait("another leader", |state| ![0, id].contains(&state.leader));
    let of = |members: &[Member], id| members.iter().position(|member| member.id() == id).unwrap();
    members[of(&members, full)].handle.set_full(true);
    let next = leads(&members[of(&members, full)], full).leader;
    // The new leader resigns. If it picks the member whose disk is full, that member passes the leadership on.
    run(members[of(&members, next)].handle.resign());
    assert_ne!(members[of(&members, next)].handle.status().leader, next);
    members.remove(of(&members, next)).stop();
    let last = members.iter().find(|member| member.id() != full).unwrap();
    last.wait("leadership", |state| state.leadership.is_some());
    write(&members, 1);
    assert_ne!(members[leader(&members).0].id(), full);
    // When the first member has space again, it takes over from a leader whose disk is full.
    last.handle.set_full(true);
    members[of(&members, full)].handle.set_full(false);
    members[of(&members, full)].wait("leadership", |state| state.leadership.is_some());
}

#[derive(Clone, Copy)]
enum Fault {
    /// The sender's connection ends in the middle of the snapshot, and the receiver's connection stays open.
    HalfOpen,
    FlippedBit,
    /// Every connection ends after one chunk.
    Breaks,
}

/// Forwards connections, and injects the fault into the first connection that carries a snapshot.
fn proxy(listener: TcpListener, to: SocketAddr, fault: Fault) {
    let (mut fault, mut kept_open) = (Some(fault), Vec::new());
    let pass = |from: &TcpStream, to: &TcpStream| {
        let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
        std::thread::spawn(move || {
            std::io::copy(&mut from, &mut to).ok();
            to.shutdown(Shutdown::Both).ok();
        });
    };
    for mut caller in listener.incoming().flatten() {
        let mut begin = [0; 10];
        let (Ok(()), Ok(mut callee)) = (caller.read_exact(&mut begin), TcpStream::connect(to)) else {
            continue;
        };
        callee.write_all(&begin).unwrap();
        pass(&callee, &caller);
        if begin[9] == SNAPSHOTS && matches!(fault, Some(Fault::Breaks)) {
            // Forward the rest of the greeting, the header and one more frame.
            let mut rest = [0; 28];
            caller.read_exact(&mut rest).unwrap();
            callee.write_all(&rest).unwrap();
            std::io::copy(&mut (&caller).take(rest[27].into()), &mut callee).unwrap();
            for _ in 0..2 {
                let mut header = [0; 8];
                caller.read_exact(&mut header).unwrap();
                callee.write_all(&header).unwrap();
                let length = u32::from_be_bytes(header[..4].try_into().unwrap());
                std::io::copy(&mut (&caller).take(length.into()), &mut callee).unwrap();
            }
            callee.shutdown(Shutdown::Write).unwrap();
            continue;
        }
        let Some(fault) = fault.take_if(|_| begin[9] == SNAPSHOTS) else {
            pass(&caller, &callee);
            continue;
        };
        // Forward the first entries byte by byte.
        let mut passed = Vec::new();
        while !passed.ends_with(b"entry 2") {
            let mut byte = [0];
            caller.read_exact(&mut byte).unwrap();
            passed.extend(byte);
            byte[0] ^= u8::from(matches!(fault, Fault::FlippedBit) && passed.ends_with(b"entry 1"));
            callee.write_all(&byte).unwrap();
        }
        match fault {
            Fault::HalfOpen => {
                caller.shutdown(Shutdown::Both).unwrap();
                kept_open.push(callee);
            }
            Fault::FlippedBit | Fault::Breaks => pass(&caller, &callee),
        }
    }
}

#[test]
fn a_snapshot_is_resumed_after_broken_connections_or_a_damaged_chunk() {
    for fault in [Fault::HalfOpen, Fault::FlippedBit, Fault::Breaks] {
        let seats = founders("http", 1, None);
        let members = start(&seats);
        write(&members, 14);
        let ((outside, joiner), (inside, _)) = (address("http"), address("http"));
        let to = inside.local_addr().unwrap();
        std::thread::spawn(move || proxy(outside, to, fault));
        let seat = add_learner(&members, joiner, inside);
        let joined = seat.start(State::default()).wait("the snapshot", |state| state.snapshots == 1);
        assert_eq!(joined.entries, members[0].state().entries);
        assert_eq!(joined.transfers, 1);
    }
}

#[test]
fn a_member_of_another_cluster_is_refused() {
    let seats = founders("http", 1, None);
    let member = seats[0].start(State::default());
    let answer = |cluster: u64| {
        let mut stream = TcpStream::connect(seats[0].listener.local_addr().unwrap()).unwrap();
        let ids = [cluster, 7, member.id()].map(u64::to_be_bytes).concat();
        stream.write_all(&[&b"raftpeer"[..], &[1, URGENT, 0, 0], &ids, &[0, 0]].concat()).unwrap();
        let mut answer = [0];
        stream.read_exact(&mut answer).unwrap();
        answer[0]
    };
    assert_eq!(answer(member.handle.cluster_id()), WELCOME);
    assert_eq!(answer(member.handle.cluster_id() + 1), OTHER_CLUSTER);
}

#[test]
fn a_member_with_a_certificate_never_speaks_in_the_clear() {
    let dir = tempfile::tempdir().unwrap();
    let [certificate] = certificates(&dir, "good", [1]);
    let seats = founders("https", 3, Some(certificate));
    let mut members = start(&seats);
    members.pop().unwrap().stop();
    let [(clear, clear_member), (secure, secure_member)] = ["http", "https"].map(address);
    let urls = [clear_member, secure_member].map(|member| (None, member.peer_urls[0].clone()));
    members[0].handle.suggest(urls.into());
    // Addresses are tried in their order.
    secure.accept().unwrap();
    clear.set_nonblocking(true).unwrap();
    assert!(clear.accept().is_err());
}
