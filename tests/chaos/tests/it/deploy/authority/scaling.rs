//! Adding storage nodes, through the authority's configuration or with `coffer node add`.

use serde_json::Value;

use super::*;

impl Release {
    fn add_node(&mut self, name: &str) {
        let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        self.ports.insert(name.to_owned(), free.local_addr().unwrap().port());
        self.configure(name);
    }

    fn edit(&self, name: &str, from: &str, to: &str) {
        let text = fs::read_to_string(self.config(name)).unwrap();
        assert!(text.contains(from), "{text}");
        fs::write(self.config(name), text.replacen(from, to, 1)).unwrap();
    }

    fn nodes(&self, flags: &[&str]) -> Vec<Value> {
        serde_json::from_str(&self.coffer(&[&["--json", "node", "list"], flags].concat())).unwrap()
    }

    fn wait_for_pending_nodes(&self, count: usize) -> Vec<Value> {
        let listed = || Ok(Some(self.nodes(&["--waiting"])).filter(|it| it.len() == count));
        wait_for(&format!("{count} waiting nodes"), listed).unwrap()
    }

    fn stderr_of_failed_command(&self, args: &[&str]) -> String {
        let output = self.run(args);
        assert!(!output.status.success(), "{args:?}");
        String::from_utf8(output.stderr).unwrap()
    }
}

/// The authority admits the node at a configured address, but not an impostor that has the join token and claims the
/// address first. Also covers an administrator key that is supplied later, and adding a node manually.
#[test]
fn only_node_at_configured_address_is_admitted() {
    let mut release = Release::new();
    release.start_all();
    release.wait_until_healthy();
    let content = noise(1, 3_000_000);
    release.coffer(&["register", "alice"]);
    release.coffer(&["put", &release.file("file", &content), "/alice/file"]);

    for name in ["storage-3", "storage-4", "storage-impostor"] {
        release.add_node(name);
    }
    let (address, gateway) = (release.address("storage-3"), release.address("gateway"));
    release.edit("storage-impostor", &release.address("storage-impostor"), &address);
    release.edit("storage-3", "report_every", "zone = \"east\"\nreport_every");
    release.start("storage-impostor");
    let impostor = release.wait_for_pending_nodes(1).remove(0);
    assert_eq!(impostor["address"], address);

    release.kill("authority");
    release.edit("authority", "nodes = [", &format!("nodes = [{address:?}, "));
    release.edit("authority", "administrator = \"../secrets\"", "administrator = \"../late\"");
    let admit = format!("[admit]\ngateway = {gateway:?}\nweight = 2\n[names_of]");
    release.edit("authority", "[names_of]", &admit);
    release.start("authority");
    release.wait_for_log("authority", &format!("{address}: unreachable"));
    release.start("storage-3");
    release.wait_for_log("authority", "the authority has no administrator key");
    assert_eq!(release.nodes(&[]).len(), 3);

    std::os::unix::fs::symlink("secrets", release.dir().join("late")).unwrap();
    let added = wait_for("the fourth node to be in the layout", || {
        Ok(release.nodes(&[]).into_iter().nth(3).filter(|node| node["in_layout"] == true))
    });
    let added = added.unwrap();
    assert!(added["zone"] == "east" && added["weight"] == 2, "{added}");
    assert_eq!(release.wait_for_pending_nodes(1), [impostor]);

    release.start("storage-4");
    let (address, admin) = (release.address("storage-4"), release.dir().join("secrets"));
    let waiting =
        release.wait_for_pending_nodes(2).into_iter().find(|node| node["address"] == address);
    let waiting = waiting.unwrap();
    assert_eq!(release.coffer(&["node", "list"]).matches("waiting").count(), 2);
    let add = ["node", "add", "--admin-key", admin.to_str().unwrap()];
    assert!(
        release
            .stderr_of_failed_command(&[&add[..], &["localhost"]].concat())
            .contains("several waiting")
    );
    assert!(
        release
            .stderr_of_failed_command(&[&add[..], &["nobody"]].concat())
            .contains("no storage node named")
    );
    release.coffer(&[&add[..], &[&address, "--wait"]].concat());
    // A script that adds the node by its ID still succeeds.
    let [id, key] = ["id", "public_key"].map(|field| waiting[field].as_str().unwrap());
    release.coffer(&[&add[..], &["--id", id, "--public-key", key, "--zone", "west"]].concat());
    assert_eq!(release.nodes(&[])[4]["zone"], "west");
    assert_eq!(release.nodes(&[]).iter().filter(|node| node["in_layout"] == true).count(), 5);
    release.assert_content("/alice/file", &content);
}
