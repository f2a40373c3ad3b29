//! Members that are started again at other addresses.

use crate::{keys, pairs, put};
use testkit::group::Group;
use testkit::ports::free_port;

#[tokio::test]
async fn members_that_have_moved_find_each_other() {
    let mut group = Group::start(3).await;
    // One member moves, and the others are not told its new address.
    group.stop(2).await;
    group.ports[2].1 = free_port().unwrap();
    group.start_again(2);
    put(&group, 2, "one", "moved").await;

    // All members move, and only the first member is told the new addresses of the others.
    let before = group.ports.clone();
    for member in 0..3 {
        group.stop(member).await;
        group.ports[member].1 = free_port().unwrap();
    }
    group.start_again(0);
    let after = group.ports.clone();
    for (member, ports) in after.iter().enumerate().skip(1) {
        group.ports.clone_from(&before);
        group.ports[member] = *ports;
        group.start_again(member);
    }
    group.ports = after;
    group.ready(1).await;
    group.let_lead(1).await;
    put(&group, 1, "all", "moved").await;
    assert_eq!(keys(&group, 2).await, pairs([("all", "moved"), ("one", "moved")]));
}
