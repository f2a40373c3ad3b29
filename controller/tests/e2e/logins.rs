//! Users log in by OIDC and by a webhook, configured with the manual's files, on three controllers and again after a restore.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::json;
use testkit::dir::Dir;
use testkit::disk;
use testkit::node::Cluster;
use testkit::node::network::Network;
use testkit::process::Process;
use testkit::wait::until;

use crate::controllers::{join, on};

const PAGE: &str = include_str!("../../../docs/operating/logins.md");
const ISSUER: &str = "https://127.0.0.1:8443";
/// Serves the OIDC issuer's files, and answers the webhook's token reviews.
const SERVER: &str = r#"
import http.server, json, os, ssl, sys
class Handler(http.server.SimpleHTTPRequestHandler):
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        is_valid = review["spec"]["token"] == "of-joe" and self.headers["Authorization"] == "Bearer SECRET"
        review["status"] = {"authenticated": is_valid, "user": {"username": "joe", "groups": ["oidc:developers"]}}
        body = json.dumps(review).encode()
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
os.chdir(sys.argv[1])
server, tls = http.server.ThreadingHTTPServer(("127.0.0.1", 8443), Handler), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("server.pem")
server.socket = tls.wrap_socket(server.socket, server_side=True)
server.serve_forever()
"#;

struct Issuer {
    dir: Dir,
    key: EcdsaKeyPair,
    certificate: String,
}

impl Issuer {
    fn new() -> Issuer {
        let (dir, key) = (Dir::new(), EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap());
        let tls = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let [x, y] = [1..33, 33..65].map(|bytes| URL_SAFE_NO_PAD.encode(&key.public_key().as_ref()[bytes]));
        fs::create_dir(dir.path().join(".well-known")).unwrap();
        for (file, text) in [
            ("server.pem", tls.cert.pem() + &tls.signing_key.serialize_pem()),
            (
                ".well-known/openid-configuration",
                json!({"issuer": ISSUER, "jwks_uri": format!("{ISSUER}/keys")}).to_string(),
            ),
            ("keys", json!({"keys": [{"kty": "EC", "crv": "P-256", "x": x, "y": y}]}).to_string()),
        ] {
            fs::write(dir.path().join(file), text).unwrap();
        }
        Issuer { dir, key, certificate: tls.cert.pem() }
    }

    fn token(&self, audience: &str, seconds_left: i64) -> String {
        let end = jiff::Timestamp::now().as_second() + seconds_left;
        let claims = json!({"iss": ISSUER, "aud": audience, "exp": end, "email": "jane@example.com", "groups": ["developers"]});
        let text =
            [json!({"alg": "ES256"}), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let signature = self.key.sign(&aws_lc_rs::rand::SystemRandom::new(), text.as_bytes()).unwrap();
        format!("{text}.{}", URL_SAFE_NO_PAD.encode(signature))
    }

    /// Writes the YAML examples of the manual's page to files. The first line of each example names its file.
    fn configure(&self, cluster: &Cluster) {
        let pki = cluster.data_dir().join("pki");
        fs::create_dir_all(&pki).unwrap();
        fs::write(pki.join("webhook-ca.pem"), &self.certificate).unwrap();
        for block in PAGE.split("```yaml\n# ").skip(1) {
            let (name, text) = block.split("```").next().unwrap().split_once('\n').unwrap();
            let file = if name.ends_with("k0s.yaml") {
                cluster.config()
            } else {
                pki.join(Path::new(name).file_name().unwrap())
            };
            let text = text
                .replace("https://login.example.com", ISSUER)
                .replace("PEM_OF_THE_CA", &self.certificate.replace('\n', "\n        "));
            fs::write(file, text).unwrap();
        }
    }

    fn check(&self, network: &Network, machine: usize) {
        let answer = |token: &str, kind: &str| {
            let curl = "curl -sk -o/dev/null -w '%{http_code}' --noproxy '*' --oauth2-bearer";
            network.run(machine, &format!("{curl} {token} https://127.0.0.1:6443/api/v1/{kind}"))
        };
        for token in [&self.token("kubernetes", 3600), "of-joe"] {
            until("a login", || (answer(token, "pods") == "200").then_some(()));
            assert_eq!(answer(token, "secrets"), "403");
        }
        for token in [
            self.token("other", 3600),
            self.token("kubernetes", -3600),
            Issuer::new().token("kubernetes", 3600),
        ] {
            assert_eq!(answer(&token, "pods"), "401");
        }
    }
}

#[test]
fn people_log_in_at_three_controllers_and_after_a_restore() {
    if !disk::is_possible("people_log_in_at_three_controllers_and_after_a_restore") {
        return;
    }
    let (network, issuer) = (Network::new(4), Issuer::new());
    let dir = issuer.dir.path();
    let _servers = [1, 2, 3, 4].map(|machine| {
        Process::start(network.command(machine).args(["python3", "-c", SERVER]).arg(dir), &dir.join("log"))
    });
    let mut machines: BTreeMap<usize, Cluster> =
        (1..=4).map(|machine| (machine, on(&network, machine))).collect();
    machines.values_mut().for_each(Cluster::run_api_alone);
    let mut restored = machines.remove(&4).unwrap();
    machines.values().for_each(|machine| issuer.configure(machine));
    let first = machines.get_mut(&1).unwrap();
    first.start();
    first.wait_until_up();
    first.kubectl(&[
        "create",
        "clusterrolebinding",
        "developers",
        "--clusterrole=system:aggregate-to-view",
        "--group=oidc:developers",
    ]);
    let token = first.k0s(&["token", "create", "--role=controller"]);
    (2..=3).for_each(|machine| join(&mut machines, machine, &token));
    machines.values_mut().for_each(Cluster::wait_until_up);
    (1..=3).for_each(|machine| issuer.check(&network, machine));

    let archive = dir.join("backup.tar.gz");
    fs::write(&archive, machines[&3].command(&["backup", "--save-path=-"]).output().unwrap().stdout).unwrap();
    drop(machines);
    fs::remove_file(restored.config()).unwrap();
    restored.k0s(&[
        "restore",
        archive.to_str().unwrap(),
        "--config-out",
        restored.config().to_str().unwrap(),
    ]);
    restored.start();
    restored.wait_until_up();
    issuer.check(&network, 4);
}
