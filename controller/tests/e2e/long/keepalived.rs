//! A controller shares its virtual IPs with a real keepalived, which is configured as upstream k0s configures it.

use std::fs;
use std::process::Command;

use serde_json::json;
use testkit::node::network::address;
use testkit::process::Process;
use testkit::wait::until;
use testkit::{disk, requirement};

use crate::virtual_address::{IPV4, IPV6, answer, controller, holder, network};

#[test]
fn addresses_move_between_keepalived_and_k0s_by_multicast_and_unicast() {
    let test = "addresses_move_between_keepalived_and_k0s_by_multicast_and_unicast";
    let is_installed = Command::new("keepalived").arg("--version").output().is_ok();
    if !disk::is_possible(test) || !requirement::is_met(is_installed, "keepalived", test) {
        return;
    }
    const UNICAST: &str = "10.177.0.101";
    let network = network();
    let instances = json!([
        {"virtualIPs": [format!("{IPV4}/24")], "authPass": "secret"},
        {"virtualIPs": [format!("{IPV6}/64")], "authPass": "secret"},
        {"virtualIPs": [format!("{UNICAST}/24")], "authPass": "secret", "unicastSourceIP": address(1), "unicastPeers": [address(2)]},
    ]);
    let mut ours = controller(&network, 1, instances);
    let unicast = format!("unicast_src_ip {}\nunicast_peer {{\n{}\n}}", address(2), address(1));
    let instance = |(id, shared, more): (u8, String, &str)| {
        format!(
            "vrrp_instance vip{id} {{\nstate BACKUP\ninterface eth0\nvirtual_router_id {id}\npriority 200\nadvert_int 1\n\
             authentication {{\nauth_type PASS\nauth_pass secret\n}}\nvirtual_ipaddress {{\n{shared}\n}}\n{more}\n}}\n"
        )
    };
    let (file, log) = (ours.dir().join("keepalived.conf"), ours.dir().join("keepalived.log"));
    let all = [
        (51, format!("{IPV4}/24"), ""),
        (52, format!("{IPV6}/64"), ""),
        (53, format!("{UNICAST}/24"), &unicast),
    ];
    fs::write(&file, all.map(instance).concat()).unwrap();
    let keepalived = || {
        let mut command = network.command(2);
        command
            .args(["keepalived", "--dont-fork", "--log-console", "--no-syslog", "--vrrp", "--use-file"])
            .arg(&file);
        command
            .arg("--pid")
            .arg(file.with_extension("pid"))
            .arg("--vrrp_pid")
            .arg(file.with_extension("vrrp"));
        Process::start(&mut command, &log)
    };
    let are_held_by =
        |machine: usize| [IPV4, IPV6, UNICAST].map(|shared| holder(&network, shared, &[3 - machine]));

    let mut theirs = keepalived();
    are_held_by(2);
    ours.start();
    ours.wait_until_up();
    are_held_by(2);
    assert!(!ours.log().contains("holds the virtual address"), "{}", ours.log());
    theirs.stop();
    are_held_by(1);
    until("the API to answer", || answer(&network, &ours, IPV6));

    fs::remove_file(&log).unwrap();
    let mut theirs = keepalived();
    // keepalived would take over the addresses after three seconds without an advertisement that it accepts.
    let started = std::time::Instant::now();
    until("five advertisements to have passed", || (started.elapsed().as_secs() >= 5).then_some(()));
    assert!(!fs::read_to_string(&log).unwrap().contains("MASTER STATE"));
    ours.signal("STOP");
    are_held_by(2);
    ours.signal("CONT");
    until("k0s to notice", || {
        (ours.log().matches("releases the virtual address").count() == 3).then_some(())
    });
    are_held_by(2);
    theirs.stop();
}
