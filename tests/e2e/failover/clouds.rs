//! Behaviour specific to one cloud: an Elastic IP at AWS, and a floating address on an interface, as at Hetzner.

use std::fs;
use std::net::IpAddr;
use std::time::Duration;

use rustix::process::Signal;
use support::cloud::{Cloud, Provider};
use support::hosts::Lab;
use support::moto::{self, Moto};
use support::node::http_get;
use support::{eventually, poll_slowly};

const DEADLINE: Duration = Duration::from_secs(60);

#[test]
#[ignore = "interop: needs moto and namespaces"]
fn elastic_ip_moves_to_the_surviving_balancer() {
    let mut lab = Lab::new(&["aws", "client", "web", "lb1", "lb2"], false);
    let floating = IpAddr::from([10, 77, 0, 100]);
    let (moto, instances) = lab.inside("aws", || {
        let moto = Moto::start_at(lab.at("aws", 5000));
        // AWS reserves the first addresses of a subnet, so the balancers are the last hosts.
        let subnet = moto.add_subnet("10.77.0.0/24");
        let instances = ["lb1", "lb2"].map(|host| moto.add_instance(&subnet, lab.address(host)));
        moto.add_elastic_ip(floating);
        (moto, instances)
    });
    // Waits until AWS shows the address at a balancer, and then does what AWS's network does.
    let follow = |lab: &Lab, host: &str, instance: &str| {
        let holder = || lab.inside("aws", || moto.holder(floating)).filter(|holder| holder == instance);
        poll_slowly(DEADLINE, &format!("{host} has the address"), || lab.node(host).problems(), holder);
        lab.ip(host, &format!("address add {floating}/32 dev lo\n"));
        lab.ip("client", "neighbour flush all\n");
        let is_served = || lab.inside("client", || http_get((floating, 80).into(), "web", "/"));
        eventually("a client is served", || is_served().is_ok_and(|(status, _)| status == 200));
    };
    let start = |lab: &mut Lab, host: &str| {
        let (own, endpoint) = (lab.address(host), moto.endpoint());
        let config = format!(
            "[lb]\npublic-addresses = [\"{own}\"]\nacme.mode = \"off\"\n\
             [lb.floating-ip]\nprovider = \"aws\"\naddress = \"{floating}\"\nendpoint = \"{endpoint}\"\n"
        );
        lab.start_with(host, "lb", &config, &[]);
    };
    lab.start_backend("web", &["web"], &[]);
    lab.cluster.env.extend(moto::ENVIRONMENT.map(|(name, value)| (name.to_owned(), value.to_owned())));
    start(&mut lab, "lb1");
    follow(&lab, "lb1", &instances[0]);
    start(&mut lab, "lb2");
    lab.node("lb2").wait_json("/v1/status", "both balancers are ready", |status| {
        status["balancers"].as_array().is_some_and(|all| all.iter().filter(|one| one["ready"] == true).count() == 2)
    });
    assert_eq!(lab.inside("aws", || moto.holder(floating)).as_ref(), Some(&instances[0]));

    lab.plug("lb1", "down");
    lab.nodes.get_mut("lb1").unwrap().kill();
    follow(&lab, "lb2", &instances[1]);
    let survivor = lab.node("lb2");
    assert!(!format!("{}{}", survivor.log(), survivor.json("/v1/status")).contains("s3cr3t"));
}

#[test]
#[ignore = "needs namespaces"]
fn floating_address_on_an_interface_is_not_advertised() {
    // Use a low address, because a node prefers the lowest address of an interface.
    const FLOATING: &str = "10.1.1.1";
    let settings = format!("[lb.floating-ip]\nprovider = \"exec:/bin/true\"\naddress = \"{FLOATING}\"\n");
    for advertise in ["auto", "interface:eth0"] {
        let mut lab = Lab::new(&["lb1"], false);
        lab.ip("lb1", &format!("address add {FLOATING}/32 dev eth0\n"));
        let own = lab.address("lb1").to_string();
        let wait_advertised = |lab: &Lab, ip: &str| {
            let is_it = || lab.members("lb1").iter().any(|member| member.address == format!("{ip}:7377"));
            eventually(&format!("{advertise} chooses {ip}"), is_it);
        };
        lab.start("lb1", "lb", &["--advertise", advertise]);
        wait_advertised(&lab, FLOATING);
        fs::write(&lab.node("lb1").config, &settings).unwrap();
        lab.node("lb1").signal(Signal::HUP);
        wait_advertised(&lab, &own);

        lab.start_with("lb1", "lb", &settings, &["--advertise", advertise]);
        eventually("the start is logged", || lab.node("lb1").log().contains(&format!("and advertises {own}:7377")));
    }
}

#[test]
#[ignore = "needs namespaces and nft"]
fn backend_finds_out_that_the_provider_has_not_moved_the_address() {
    let mut lab = Lab::new(&["api", "web", "lb1"], false);
    let floating = IpAddr::from([10, 77, 0, 100]);
    let cloud = lab.inside("api", || Cloud::start_at(Provider::Hetzner, floating, lab.at("api", 5000)));
    cloud.add_server("lb1", lab.address("lb1"));
    lab.ip("lb1", &format!("address add {floating}/32 dev lo\n"));
    lab.filter("lb1", &[format!("ip daddr {floating} meta l4proto tcp reject with tcp reset")]);
    let config = format!("[lb]\npublic-addresses = ['{}']\nacme.mode = 'off'\n{}", lab.address("lb1"), cloud.config());
    lab.start_with("lb1", "lb", &config, &[]);
    lab.start_backend("web", &["web"], &[]);
    let problems = || lab.node("lb1").problems();
    let is_named = || problems().contains(&format!("the floating IP {floating} does not respond to web"));
    poll_slowly(DEADLINE, "the problem", problems, || is_named().then_some(()));
    lab.filter("lb1", &[]);
    eventually("the problem ends", || !is_named());
}
