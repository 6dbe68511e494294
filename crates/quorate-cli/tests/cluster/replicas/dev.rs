//! One replica in dev mode, and the secret of the dashboard in both modes.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Instant;

use super::*;

/// Longer than the test waits for a leader, so that only a revocation lets the next boot lead.
const TTL: Duration = Duration::from_secs(3600);

pub(super) async fn replica() -> anyhow::Result<()> {
    let settings = ReplicaSettings::from_env()?.allow("worker", Access::all());
    let replica = Replica::open(settings).await?;
    let store = replica.store();
    let lead = store.election("test").lead("", async |leader| {
        assert!(leader.valid_until() > Instant::now(), "the deadline is as in production");
        let starts = store.range(quorate::KeyRange::prefix("start/")).await?.kvs.len();
        store.put(format!("start/{starts}"), "").ttl(TTL).await?;
        println!("leading");
        leader.stopping().await;
        Ok(())
    });
    replica.run(lead.ttl(TTL)).await
}

fn without_cluster(mut command: Command) -> Command {
    command.env_remove("QUORATE_ENDPOINTS").env_remove("QUORATE_CREDENTIALS");
    command
}

/// Returns the status line and the body of a response.
fn get(address: &str, path: &str) -> String {
    let mut socket = TcpStream::connect(address).unwrap();
    write!(socket, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    response
}

/// CFG-48, MNT-11
#[test]
fn one_variable_runs_a_private_replica_that_leads_again_after_a_kill() {
    let mut service = Service::new();
    let mut command = without_cluster(service.command("dev", ""));
    command.env("QUORATE_DEV", "true");
    command.envs(
        ["CLIENTS", "PROBES", "DASHBOARD"]
            .map(|port| (format!("QUORATE_LISTEN_{port}"), "127.0.0.1:0")),
    );
    service.processes.start("dev", command).wait_for("the data has no second copy");
    let logged = service.processes.process("dev").wait_for("the replica is listening");
    service.next_leader();
    service.processes.kill("dev");
    service.processes.restart("dev");
    service.next_leader();

    let run = |line: &str| run(without_cluster(service.program(line)));
    assert_eq!(run("status").0, 0, "{}", run("status").1);
    let (_, keys) = run("keys --prefix start/");
    assert!(keys.contains("start/0") && keys.contains("start/1"), "other leases stay: {keys}");
    // The default rights of the operator suffice, and the freed leader campaigns again.
    let (code, freed) = run("unlock test --yes");
    assert!(code == 0 && freed.contains("test (election) is held by member"), "{freed}");
    service.next_leader();
    let folder = service.processes.root().join(".quorate");
    let endpoint = fs::read_to_string(folder.join("endpoint")).unwrap();
    let put = |access| format!("put k v --endpoints {} {access}", endpoint.trim());
    assert_eq!(run(&put("--credentials .quorate/credentials/worker.pem")).0, 0);
    let command = |line: &str| without_cluster(service.program(line));
    check_timeout(command, &put("--credentials credentials/operator.pem"), 3, "same directory");
    check_timeout(command, &put("--no-tls"), 4, "TLS");
    assert!(run("get k --credentials credentials/operator.pem").1.contains("no cluster is named"));

    assert_eq!(folder.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    assert!(fs::read_to_string(folder.join(".gitignore")).unwrap().lines().any(|line| line == "*"));
    let url = fs::read_to_string(folder.join("dashboard")).unwrap();
    let (address, path) = url.trim().strip_prefix("http://").unwrap().split_once('/').unwrap();
    assert!(get(address, &format!("/{path}.json")).contains(r#""test""#));
    assert!(logged.contains(path), "the log of the dev mode has the secret: {logged}");
    for path in ["/", "/overview.json", "/guess/overview.json"] {
        assert!(get(address, path).contains(" 403 "), "{path}");
    }
}

/// ALM-29
#[test]
fn only_an_operator_gets_the_lasting_address_of_a_dashboard() {
    let mut service = Service::new();
    let mut start = || {
        let command = service.replica(0, "members.pem");
        let line = service.processes.start("a", command).wait_for("the replica is listening");
        let printed = service.program("dashboard --json --node a").output().unwrap().stdout;
        let printed: Value = serde_json::from_slice(&printed).unwrap();
        let url = printed["url"].as_str().unwrap();
        let (address, path) = url.strip_prefix("http://").unwrap().split_once('/').unwrap();
        let secret = path.strip_suffix("/overview").unwrap();
        assert!(!line.contains(secret) && line.contains("`quorate dashboard`"), "{line}");
        assert!(get(address, "/overview.json").contains(" 403 "));
        assert!(get(address, &format!("/{path}.json")).contains(r#""name":"a""#));

        // The other two endpoints do not answer, and the cluster is not bootstrapped.
        let row = format!(r#"{{"member":"a","url":"http://{address}/{path}"}}"#);
        service.check("dashboard --json", 1, &row);
        service.check("dashboard --json --node a", 0, &row);
        let (code, text) = run(service.program("dashboard --credentials credentials/worker.pem"));
        assert!(code == 3 && text.contains("`administration`") && !text.contains(path), "{text}");
        service.processes.process("a").signal(ProcessSignal::Terminate);
        let (_, log) = service.processes.take("a").wait();
        assert!(log.contains(&line) && !log.contains(secret), "{log}");
        path.to_owned()
    };
    assert_eq!(start(), start());
}
