//! Tests of listing pagination, page tokens, shared tickets and digests.

use super::*;

/// Entries that exist throughout the test: several pages, created in 16 full bundles.
const INITIAL_ENTRIES: usize = 16 * 256;
const PAGE: u32 = 250;

/// Two interleaved listings each return every pre-existing entry once, and none created between their pages.
/// Proves S9 of docs/semantics.md.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listing_is_stable_under_concurrent_creates() {
    let mut group = TestGroup::running(1).await;
    let channel = group.channel(0);
    let alice = User::registered(&group, 0, "alice").await;
    for bundle in 0..INITIAL_ENTRIES / 256 {
        let mut draft = Draft::default();
        for number in 0..256 {
            draft = draft.file(alice.home, &format!("{bundle} {number}"), &[], 0);
        }
        let (outcomes, _) = alice.send(&channel, alice.submission(draft)).await;
        assert!(outcomes.iter().all(Result::is_ok));
    }
    let list = async |token: &str| {
        let request = alice.request(alice.list_request(PAGE, token));
        directory(&channel).list(request).await.map(tonic::Response::into_inner)
    };
    let mut tokens = vec![String::new(); 2];
    let mut seen = vec![BTreeSet::new(); 2];
    let mut revisions = vec![BTreeSet::new(); 2];
    let mut created = 0;
    while tokens.iter().any(|token| token != "end") {
        for at in 0..tokens.len() {
            if tokens[at] == "end" {
                continue;
            }
            let page = list(&tokens[at]).await.unwrap();
            for entry in &page.entries {
                let leaf = entry.entry.as_ref().unwrap();
                let ops = &page.proofs.as_ref().unwrap().ops;
                let op = &ops[usize::try_from(leaf.op).unwrap()];
                assert!(seen[at].insert((op.sequence, op.index)), "an entry came twice");
            }
            revisions[at].insert(page.revision);
            tokens[at] = match page.next_page_token.as_str() {
                "" => "end".to_owned(),
                more => more.to_owned(),
            };
            created += 1;
            alice.create(&channel, &format!("later {created}"), &[]).await;
        }
    }
    // The second listing started after the first extra entry was created.
    assert_eq!([seen[0].len(), seen[1].len()], [INITIAL_ENTRIES, INITIAL_ENTRIES + 1]);
    assert!(seen[0].is_subset(&seen[1]));
    assert!(revisions.iter().all(|of| of.len() == 1), "{revisions:?}");
    group.stop_all().await;
}

/// No modification of a valid token gives access beyond the session's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_page_tokens_are_rejected() {
    let mut group = TestGroup::running(1).await;
    let channel = group.channel(0);
    let alice = User::registered(&group, 0, "alice").await;
    let bob = User::registered(&group, 0, "bob").await;
    for name in ["one", "two", "three"] {
        alice.create(&channel, name, &[]).await;
    }
    let list = async |user: &User, request: pb::ListRequest| {
        directory(&channel).list(user.request(request)).await.map(tonic::Response::into_inner)
    };
    let valid_token = list(&alice, alice.list_request(1, "")).await.unwrap().next_page_token;
    let parts: Vec<&str> = valid_token.split('.').collect();
    let [form, member, listing, tag] = parts[..] else { panic!("{valid_token}") };

    // Another user's session, with the original directory and with their own.
    let error = list(&bob, alice.list_request(1, &valid_token)).await.unwrap_err();
    assert_eq!((error.code(), reason(&error).as_str()), (Code::InvalidArgument, "PAGE_TOKEN"));
    let error = list(&bob, bob.list_request(1, &valid_token)).await.unwrap_err();
    assert_eq!(reason(&error), "PAGE_TOKEN");
    // The token is rejected for a request with different fields.
    let more =
        pb::ListRequest { want: Some(pb::Want::default()), ..alice.list_request(1, &valid_token) };
    assert_eq!(reason(&list(&alice, more).await.unwrap_err()), "PAGE_TOKEN");

    let other = |digits: &str| digits.replace(|_: char| true, "9");
    let rows = [
        // Truncated.
        (valid_token[..valid_token.len() - 1].to_owned(), "PAGE_TOKEN"),
        (valid_token[..valid_token.len() / 2].to_owned(), "PAGE_TOKEN"),
        (format!("{form}.{member}.{listing}"), "PAGE_TOKEN"),
        (form.to_owned(), "PAGE_TOKEN"),
        (".".to_owned(), "PAGE_TOKEN"),
        // Extra characters.
        (format!("{valid_token}0"), "PAGE_TOKEN"),
        (format!(" {valid_token}"), "PAGE_TOKEN"),
        (valid_token.repeat(1000), "PAGE_TOKEN"),
        (valid_token.to_uppercase() + "\u{0}", "PAGE_TOKEN"),
        // An unknown format version.
        (format!("2.{member}.{listing}.{tag}"), "PAGE_TOKEN"),
        // Well-formed, but for an unknown listing or member.
        (format!("{form}.{member}.{}.{tag}", other(listing)), "SNAPSHOT_GONE"),
        (format!("{form}.{}.{listing}.{tag}", other(member)), "SNAPSHOT_GONE"),
    ];
    for (token, expected) in rows {
        let error = list(&alice, alice.list_request(1, &token)).await.unwrap_err();
        assert_eq!(reason(&error), expected, "{token}");
    }
    // The caller may choose any position within their own listing.
    let last = format!("{form}.{member}.{listing}.{}", "f".repeat(tag.len()));
    let page = list(&alice, alice.list_request(1, &last)).await.unwrap();
    assert!(page.entries.is_empty() && page.next_page_token.is_empty());
    // The original token is still valid.
    assert_eq!(list(&alice, alice.list_request(10, &valid_token)).await.unwrap().entries.len(), 2);

    // Version tokens are bound to their file.
    let file = kit::inode(&format!("{}/one", alice.home));
    let versions = async |token: String| {
        let request = pb::ListVersionsRequest {
            inode: file.as_bytes().to_vec().into(),
            page_token: token,
            ..pb::ListVersionsRequest::default()
        };
        directory(&channel).list_versions(alice.request(request)).await
    };
    let other = kit::inode(&format!("{}/two", alice.home));
    assert!(versions(format!("1.{file}.1")).await.is_ok());
    for token in [
        format!("1.{other}.1"),
        format!("1.{file}."),
        format!("1.{file}"),
        format!("1.{file}.01"),
        format!("1.{file}.-1"),
        format!("1.{file}.18446744073709551616"),
        format!("2.{file}.1"),
        "rubbish".to_owned(),
    ] {
        let error = versions(token.clone()).await.unwrap_err();
        assert_eq!(reason(&error), "PAGE_TOKEN", "{token}");
    }
    group.stop_all().await;
}

#[tokio::test]
async fn small_files_share_tickets_on_request() {
    let mut group = TestGroup::running(1).await;
    let channel = group.channel(0);
    let alice = User::registered(&group, 0, "alice").await;
    for (name, chunks) in [("a", 1..=3), ("b", 4..=100), ("c", 101..=150), ("large", 200..=400)] {
        alice.create(&channel, name, &chunks.collect::<Vec<u64>>()).await;
    }
    alice.create(&channel, "empty", &[]).await;
    let list = async |share_tickets, to_slot| {
        let want = Some(pb::Want { head: true, to_slot, share_tickets, ..pb::Want::default() });
        let request = alice.request(pb::ListRequest { want, ..alice.list_request(100, "") });
        directory(&channel).list(request).await.unwrap().into_inner()
    };
    let keys = |id: MemberId| group.descriptor.member_key(id);
    let verified = |ticket: &[u8]| {
        Ticket::verify(ticket, &group.id, &alice.proof(0), unix_ms(), keys).unwrap()
    };
    let shared = list(true, 1024).await;
    let tickets = shared.proofs.unwrap().tickets;
    // 150 chunks exceed one ticket, and a file's chunks are never split across tickets.
    assert_eq!(tickets.len(), 2);
    let mut ticket_numbers = BTreeSet::new();
    for entry in &shared.entries {
        match (entry.pages.len(), entry.shared_ticket) {
            (0, number) => assert!(number == 0 && entry.ticket.is_empty()),
            // A manifest page holds up to 64 slots; larger files add a parent page.
            (1..=3, number) => {
                assert!(entry.ticket.is_empty());
                ticket_numbers.insert(number);
            }
            (_, number) => {
                assert_eq!(number, 0, "a large file has a ticket of its own");
                verified(&entry.ticket).allows_read(&chunk_id(300)).unwrap();
            }
        }
    }
    assert!(ticket_numbers.iter().all(|number| (1..=2).contains(number)), "{ticket_numbers:?}");
    let tickets: Vec<Ticket> = tickets.iter().map(|ticket| verified(ticket)).collect();
    for chunk in 1..=150 {
        assert!(tickets.iter().any(|ticket| ticket.allows_read(&chunk_id(chunk)).is_ok()));
    }
    assert!(tickets.iter().all(|ticket| ticket.allows_read(&chunk_id(200)).is_err()));

    let unshared = list(false, 1024).await;
    assert!(unshared.proofs.unwrap().tickets.is_empty());
    assert!(unshared.entries.iter().all(|entry| entry.shared_ticket == 0));
    assert_eq!(unshared.entries.iter().filter(|entry| !entry.ticket.is_empty()).count(), 4);
    group.stop_all().await;
}

/// A digest listing returns only each entry's tag and leaf hashes.
#[tokio::test]
async fn digest_listing_returns_leaf_hashes() {
    let mut group = TestGroup::running(1).await;
    let channel = group.channel(0);
    let alice = User::registered(&group, 0, "alice").await;
    for name in ["a", "b", "c"] {
        alice.create(&channel, name, &[]).await;
    }
    let list = async |page_size, token: &str, digests| {
        let request =
            alice.request(pb::ListRequest { digests, ..alice.list_request(page_size, token) });
        directory(&channel).list(request).await.unwrap().into_inner()
    };
    let entries = list(10, "", false).await;
    assert!(entries.digests.is_empty());
    let first = list(2, "", true).await;
    let second = list(2, &first.next_page_token, true).await;
    assert!(first.entries.is_empty() && first.proofs.unwrap().ops.is_empty());
    let digests: Vec<pb::Digest> = [first.digests, second.digests].concat();
    assert_eq!(digests.len(), 3);
    let mut names = [tag("a"), tag("b"), tag("c")];
    names.sort_unstable();
    let tags: Vec<_> = names.iter().map(|tag| tag.as_bytes().to_vec()).collect();
    assert_eq!(digests.iter().map(|digest| digest.tag.to_vec()).collect::<Vec<_>>(), tags);
    // Two hashes: the entry and the current version.
    assert!(digests.iter().all(|digest| digest.leaves.len() == 64));
    assert_eq!(list(10, "", true).await.digests, digests);
    // A new listing can resume after a given tag.
    let list_after = async |after: &bytes::Bytes| {
        let (after, digests) = (after.clone(), true);
        let request = pb::ListRequest { after, digests, ..alice.list_request(10, "") };
        directory(&channel).list(alice.request(request)).await.map(tonic::Response::into_inner)
    };
    assert_eq!(list_after(&digests[0].tag).await.unwrap().digests, digests[1..]);
    assert_eq!(
        reason(&list_after(&bytes::Bytes::from_static(b"short")).await.unwrap_err()),
        "TAGS"
    );
    alice.create(&channel, "d", &[]).await;
    let later = list(10, "", true).await.digests;
    assert!(digests.iter().all(|digest| later.contains(digest)) && later.len() == 4);
    group.stop_all().await;
}
