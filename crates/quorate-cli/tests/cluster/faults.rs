//! Paused and killed processes, silent links and a proxy that restarts.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{env, fs, io, thread};

use quorate::internals::{ClientFrame, whole_frame};
use quorate::{FormatRange, Lane};
use quorate_tcp::Tls;
use quorate_tcp::internals::{ProcessSignal, TestProcess, wait_until};
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use super::{Deployment, MINUTE, ports};

impl Deployment {
    fn bootstrapped(self) -> Self {
        self.check("bootstrap --node a", 0, "a has bootstrapped");
        self.wait_for("members --json", r#""role":"voter""#, 3);
        self
    }

    /// Opens the link of an administrator to the member "a", and sends no request.
    fn open_silent_link(&self, client: &str) -> impl Read + use<> {
        let mut roots = RootCertStore::empty();
        let authority = CertificateDer::from_pem_file(self.members.dir().join("ca.pem"));
        roots.add(authority.unwrap()).unwrap();
        let path = self.clients.dir().join(client);
        let certificate = CertificateDer::from_pem_file(path.with_extension("pem")).unwrap();
        let key = PrivateKeyDer::from_pem_file(path.with_extension("key")).unwrap();
        let config = ClientConfig::builder_with_provider(Arc::new(default_provider()));
        let config =
            config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let config = config.with_client_auth_cert(vec![certificate], key).unwrap();
        let tls = ClientConnection::new(Arc::new(config), "a".try_into().unwrap()).unwrap();

        let mut link = StreamOwned::new(tls, TcpStream::connect(&self.endpoints[0]).unwrap());
        let first = ClientFrame::Administer { formats: FormatRange::SUPPORTED };
        link.write_all(&whole_frame(Lane::Bulk, &first.encode())).unwrap();
        link.read_exact(&mut [0]).unwrap();
        link
    }
}

/// The process of a client, which checks its session when its input ends.
#[test]
#[ignore = "another test starts it"]
fn tied_client() {
    let Ok(endpoints) = env::var("TIED_CLIENT") else { return };
    let tls = Tls::from_pem_files(env::var("CA").unwrap(), "worker.pem", "worker.key").unwrap();
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let store = quorate_tcp::connect(endpoints.split(','), tls).timeout(MINUTE).wait().unwrap();
    let session = store.session(MINUTE * 9).end_on_crash().wait().unwrap();
    tracing::info!("the session is open");
    std::io::stdin().lines().for_each(drop);
    store.keep_alive(session.lease()).timeout(MINUTE).wait().unwrap();
}

/// LSE-31. Each client blames its member for its own pause, and tries the silent member next.
#[test]
#[ignore = "it is slow"]
fn slow_paused_clients_keep_their_tied_sessions_while_a_follower_is_silent() {
    let mut cluster = Deployment::start().bootstrapped();
    cluster.processes.process("c").signal(ProcessSignal::Suspend);
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["faults::tied_client", "--exact", "--ignored", "--nocapture"]);
    command.env("TIED_CLIENT", format!("{},{}", cluster.endpoints[0], cluster.endpoints[2]));
    command.env("CA", cluster.members.dir().join("ca.pem"));
    command.current_dir(cluster.clients.dir()).stdout(Stdio::null());
    thread::scope(|scope| {
        for pause_ms in (1200..=1800).step_by(40) {
            let mut client = TestProcess::start("worker", &mut command);
            scope.spawn(move || {
                client.wait_for("the session is open");
                client.signal(ProcessSignal::Suspend);
                resume_after(&client, Duration::from_millis(pause_ms));
                client.close_input();
                client.succeeds();
            });
        }
    });
}

/// Ends a pause. The sleep waits for no event: its length is the fault that the test injects.
fn resume_after(process: &TestProcess, pause: Duration) {
    thread::sleep(pause);
    process.signal(ProcessSignal::Resume);
}

/// A ping is due after one second, and a client gives up its handshake after two.
#[test]
fn commands_survive_a_member_that_freezes_in_the_handshake() {
    let mut cluster = Deployment::start().bootstrapped();
    let member = cluster.processes.take("c");
    for pause_ms in [1500, 2500] {
        member.signal(ProcessSignal::Suspend);
        let commands = ["members", "put color red"].map(|line| {
            let mut command = cluster.command("worker", line);
            command.env("QUORATE_ENDPOINTS", &cluster.endpoints[2]).stdout(Stdio::null());
            TestProcess::start(line, &mut command)
        });
        resume_after(&member, Duration::from_millis(pause_ms));
        for command in commands {
            command.succeeds();
        }
    }
}

/// Starts a proxy that drops two of every five connections, as if the other members were dead.
fn start_unreliable_proxy(member: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let forward = |from: &TcpStream, to: &TcpStream| {
        let [mut from, mut to] = [from, to].map(|socket| socket.try_clone().unwrap());
        thread::spawn(move || io::copy(&mut from, &mut to).and(to.shutdown(Shutdown::Write)));
    };
    thread::spawn(move || {
        let fronts = listener.incoming().flatten().enumerate();
        for (_, front) in fronts.filter(|(number, _)| number % 5 >= 2) {
            let back = TcpStream::connect(&member).unwrap();
            forward(&front, &back);
            forward(&back, &front);
        }
    });
    address
}

#[test]
fn commands_survive_a_proxy_that_chooses_dead_members() {
    let cluster = Deployment::start().bootstrapped();
    for (line, expected) in [
        ("put color red --json", r#""revision":2"#),
        ("get color", "red"),
        ("status", "quorum"),
        ("schedules", "there are no schedules"),
        ("backup saved --json", r#""keys":1"#),
        ("members set-voters 3", "retrying for 60 s"),
        ("delete color --json --yes", r#""deleted":1"#),
    ] {
        let proxy = start_unreliable_proxy(cluster.endpoints[0].clone());
        cluster.check(&format!("{line} --endpoints {proxy}"), 0, expected);
    }
}

/// Starts a proxy at `address`. Once `is_broken` is set, a connection passes nothing after its
/// first large segment, like one on a network with a wrong MTU.
fn start_narrow_proxy(address: &str, member: String, is_broken: Arc<AtomicBool>) {
    const MAX_SEGMENT_BYTES: usize = 2_900;
    let listener = TcpListener::bind(address).unwrap();
    let forward = move |from: &TcpStream, to: &TcpStream| {
        let [mut from, mut to] = [from, to].map(|socket| socket.try_clone().unwrap());
        let is_broken = Arc::clone(&is_broken);
        thread::spawn(move || {
            let mut buffer = vec![0; 64 << 10];
            while let bytes @ 1.. = from.read(&mut buffer)? {
                if bytes > MAX_SEGMENT_BYTES && is_broken.load(Ordering::SeqCst) {
                    return io::copy(&mut from, &mut io::sink()).map(drop);
                }
                to.write_all(&buffer[..bytes])?;
            }
            to.shutdown(Shutdown::Write)
        });
    };
    thread::spawn(move || {
        for front in listener.incoming().flatten() {
            let Ok(back) = TcpStream::connect(&member) else { continue };
            forward(&front, &back);
            forward(&back, &front);
        }
    });
}

/// MEM-51, MEM-52
#[test]
#[ignore = "it is slow"]
fn slow_writes_resume_after_a_large_one_has_blocked_the_links_of_the_raft_leader() {
    let addresses = ports();
    let cluster = Deployment::start_behind(&addresses, ports());
    let is_broken = Arc::<AtomicBool>::default();
    for (address, member) in addresses.iter().zip(&cluster.member_ports) {
        start_narrow_proxy(address, member.clone(), Arc::clone(&is_broken));
    }
    let mut cluster = cluster.bootstrapped();
    cluster.check("members transfer a", 0, "");
    cluster.check(&format!("put before 1 --endpoints {}", cluster.endpoints[0]), 0, "revision");

    is_broken.store(true, Ordering::SeqCst);
    let large = "x".repeat(3_000);
    let line = format!("put large {large} --endpoints {}", cluster.endpoints[0]);
    cluster.check_timeout(&line, 5, "");
    let line = format!("put small 1 --endpoints {}", cluster.endpoints[1]);
    cluster.check(&line, 0, "revision");
    cluster.processes.process("a").wait_for("giving up the Raft leadership");

    // Without the third voter, an election cannot help.
    cluster.processes.kill("a");
    cluster.check("put small 2", 0, "revision");
    let b_leads = cluster.run("operator", "status --node b").1.contains("raft_leader    b");
    let leader = &cluster.endpoints[if b_leads { 1 } else { 2 }];
    cluster.check_timeout(&format!("put large {large} --endpoints {leader}"), 5, "");
    cluster.wait_for("status", "no write can commit", 1);
    cluster.wait_for("status --json", r#""quorum":false"#, 1);
}

/// MEM-53
#[test]
#[ignore = "it is slow"]
fn slow_a_cut_link_between_the_followers_is_an_alarm() {
    let mut cluster = Deployment::start().bootstrapped();
    cluster.check("members transfer a", 0, "");
    cluster.processes.process("b").send_line("c");
    cluster.processes.process("c").send_line("b");
    cluster.wait_for("status --node a", r#"between the voters "b" and "c" is cut"#, 1);
    cluster.check("put still works", 0, "revision");
}

#[test]
fn silent_links_keep_no_client_from_the_status() {
    let cluster = Deployment::start();
    let names = ["guest", "worker", "operator"];
    let _links = names.map(|name| [(); 4].map(|()| cluster.open_silent_link(name)));
    let line = format!("status --endpoints {}", cluster.endpoints[0]);
    for name in names {
        cluster.check_as(name, &line, 1, "searching");
    }
}

/// All connections pass the proxy, so its end looks like a crash of every member and client.
#[test]
#[ignore = "it needs haproxy"]
fn default_sessions_survive_a_restart_of_haproxy() {
    let addresses = ports();
    let endpoints = ports();
    let cluster = Deployment::start_behind(&addresses, ports());
    let fronts = addresses.iter().chain(&endpoints);
    let backs = cluster.member_ports.iter().chain(&cluster.endpoints);
    let mut sections = vec!["defaults\n mode tcp\n timeout connect 5s\n".to_owned()];
    for (front, back) in fronts.zip(backs) {
        sections.push(format!("listen {front}\n bind {front}\n server member {back}\n"));
    }
    let config = cluster.processes.root().join("haproxy.cfg");
    fs::write(&config, sections.concat()).unwrap();
    let mut command = Command::new("haproxy");
    command.args(["-db", "-n", "200", "-f"]).arg(config);
    let proxy = TestProcess::start("haproxy", &mut command);
    let cluster = cluster.bootstrapped();

    let tls = cluster.clients.read("worker", &cluster.members);
    let worker = quorate_tcp::connect(&endpoints, tls).wait().unwrap();
    let ttl = Duration::from_secs(20);
    let session = worker.session(ttl).wait().unwrap();
    let guard = worker.lock("report").acquire().session(&session).wait().unwrap();
    proxy.kill();
    cluster.wait_for("locks --node a", "no quorum has confirmed a", 1);
    let _proxy = TestProcess::start("haproxy", &mut command);

    // Only a renewal through the new proxy lets the session last for another TTL.
    let restarted_at = Instant::now();
    wait_until(|| {
        cluster.check("locks", 0, "report");
        restarted_at.elapsed() >= ttl
    });
    assert!(!guard.is_lost());
    worker.keep_alive(session.lease()).wait().unwrap();
}

#[test]
fn a_backup_of_a_killed_member_has_every_acknowledged_write_of_its_directory() {
    let mut cluster = Deployment::start().bootstrapped();
    cluster.check("members transfer a", 0, "");
    for key in 1..=5 {
        cluster.check(&format!("put {key} value"), 0, "");
    }
    // The Raft leader is the last, because an election would record what is committed.
    ["c", "b", "a"].iter().for_each(|name| cluster.processes.kill(name));

    let has_all_keys = |name: &&str| {
        let mut backup = Command::new(env!("CARGO_BIN_EXE_quorate"));
        backup.args(["backup", "--json", "data", "rescued"]);
        backup.current_dir(cluster.processes.dir(name));
        let text = super::try_check(backup, 0, "").unwrap();
        text.contains(r#""keys":5"#)
            && text.contains("whether its log entries")
            && !text.contains("warning")
    };
    // A write is acknowledged when a majority has it.
    assert!(["a", "b", "c"].into_iter().filter(has_all_keys).count() >= 2);
}
