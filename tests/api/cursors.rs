//! Ranges that are read page by page.

use quorate::kv::{Cursor, RangeResponse};
use quorate::{KeyRange, Order, SortBy};

use super::cluster::assert_says;
use super::records::fill;
use super::via::{Via, test_both};

test_both! {
    async:
    pages_show_one_revision_on_all_members_in_both_orders,
    a_watcher_continues_from_any_page_without_a_gap,
    a_read_has_the_revision_of_its_data_in_its_header,
    the_opposite_order_returns_the_previous_page,
    pages_keep_the_filters_and_the_reserved_keys_of_their_range,
    an_altered_or_foreign_cursor_is_refused,
    a_compacted_cursor_says_that_it_has_expired,
}

fn keys(page: &RangeResponse) -> Vec<String> {
    page.kvs.iter().map(|kv| kv.key().escape_ascii().to_string()).collect()
}

/// KV-58
async fn pages_show_one_revision_on_all_members_in_both_orders(via: Via) -> anyhow::Result<()> {
    let (_cluster, stores) = via.open(3);
    let scopes = Vec::from_iter(stores.iter().map(|store| store.scoped("t/")));
    stores[0].txn().then([stores[0].put("s", ""), stores[0].put("u", "")]).await?;
    for order in [Order::Ascending, Order::Descending] {
        fill(&scopes[0], 50).await?;
        let expected = scopes[0].range(..).order(order).await?.kvs;
        let mut listed = Vec::new();
        let mut text: Option<String> = None;
        for (store, number) in scopes.iter().cycle().zip(0..) {
            let cursor = text.map(|text| text.parse::<Cursor>()).transpose()?;
            let page = store.range(..).after(cursor).order(order).limit(7).await?;
            assert_eq!((page.count, page.more), (50 - listed.len() as u64, page.next.is_some()));
            listed.extend(page.kvs);
            store.delete(format!("{:04}", 20 + number)).await?;
            store.put(format!("{:04}", 30 - number), "changed").await?;
            text = page.next.map(|cursor| format!(" {cursor}\r\n"));
            if text.is_none() {
                break;
            }
        }
        assert_eq!(listed, expected);
    }
    Ok(())
}

/// KV-58, SEL-7
async fn a_watcher_continues_from_any_page_without_a_gap(via: Via) -> anyhow::Result<()> {
    let (_cluster, stores) = via.open(3);
    stores[0].txn().then(["a", "b", "c"].map(|key| stores[0].put(key, "1"))).await?;
    let first = stores[0].range(..).limit(2).await?;
    stores[0].put("c", "2").await?;

    let store = &stores[1];
    store.put("d", "1").await?;
    let read = || store.range(..).limit(2).after(first.next.clone());
    let second = read().await?;
    assert_eq!((keys(&second), second.kvs[0].value()), (vec!["c".to_owned()], b"1".as_slice()));
    let headers = [
        second.header,
        store.typed::<u32>().range(..).after(first.next.clone()).await?.header,
        store.txn().then(read()).await?.range(0)?.header,
        store.txn().then((store.put("e", "1"), read())).await?.range(1)?.header,
    ];
    for header in headers {
        assert_eq!(header.revision, first.header.revision);
        let mut watcher = store.watch(..).from_revision(header.revision.next()).start()?;
        let batch = watcher.next().await.unwrap()?;
        let kv = batch.events()[0].kv();
        assert_eq!((kv.key(), kv.value()), (b"c".as_slice(), b"2".as_slice()));
    }
    Ok(())
}

/// SEL-7, SEL-8
async fn a_read_has_the_revision_of_its_data_in_its_header(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let old = store.put("a", "1").await?.header.revision;
    let new = store.put("a", "2").await?.header.revision;
    for (at, expected) in [(old, old), (new, new), (quorate::Revision::new(0), new)] {
        let get = || store.get("a").at(at);
        let range = || store.range(..).limit(1).at(at);
        let both = store.txn().then((get(), range())).await?;
        let gets = [get().await?, both.get(0)?.clone()];
        let ranges = [range().await?, both.range(1)?.clone()];
        assert_eq!(gets.each_ref().map(|got| got.header.revision), [expected; 2]);
        assert_eq!(ranges.each_ref().map(|page| page.header.revision), [expected; 2]);
        assert_eq!(gets.map(|got| got.current_revision), [new; 2]);
        assert_eq!(ranges.map(|page| page.current_revision), [new; 2]);
        assert_eq!(store.chunks(..).at(at).await?.revision(), expected);
    }

    // A read in a transaction shows the writes before it.
    let done = store.txn().then((store.range(..), store.put("a", "3"), store.range(..))).await?;
    assert_eq!(
        [done.range(0)?, done.range(2)?].map(|page| page.header.revision),
        [new, new.next()]
    );
    Ok(())
}

/// KV-58
async fn the_opposite_order_returns_the_previous_page(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    fill(&store, 5).await?;
    let cursor = store.range(..).limit(2).await?.next;
    let back = store.range(..).limit(2).order(Order::Descending).after(cursor.clone()).await?;
    assert_eq!((keys(&back), back.next), (vec!["0001".into(), "0000".into()], None));

    // A range in a transaction has pages too, and so has a typed one.
    let done = store.txn().then(store.range(..).limit(2).after(cursor)).await?;
    assert_eq!(keys(done.range(0)?), ["0002", "0003"]);
    let json = serde_json::to_string(&done.range(0)?.next)?;
    let last = store.typed::<u32>().range(..).after(serde_json::from_str::<Cursor>(&json)?).await?;
    assert_eq!((last.kvs.len(), last.kvs[0].clone()?.value, last.next), (1, 4, None));
    Ok(())
}

/// KV-58, KV-20
async fn pages_keep_the_filters_and_the_reserved_keys_of_their_range(
    via: Via,
) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    store.put("b-old", "").await?;
    let first = store.scoped("a").lock("l").acquire().await?;
    store.put("b", "").await?;
    let _second = store.scoped("c").lock("l").acquire().await?;
    let from_lock = KeyRange::from([&b"a"[..], first.key()].concat()..);
    for (range, count) in [(from_lock, 3), (KeyRange::all(), 1)] {
        let read = || store.range(range.clone()).min_mod_revision(first.token());
        let mut page = read().limit(1).await?;
        let mut listed = keys(&page);
        while page.next.is_some() {
            page = read().limit(1).after(page.next).await?;
            listed.extend(keys(&page));
        }
        assert_eq!((listed.len(), listed), (count, keys(&read().await?)));
    }
    Ok(())
}

/// KV-59
async fn an_altered_or_foreign_cursor_is_refused(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    let (_other_cluster, other) = via.open_single();
    for store in [&store, &other] {
        fill(&store.scoped("a/"), 5).await?;
        fill(&store.scoped("b/"), 5).await?;
    }
    let own = store.scoped("a/");
    let first = own.range(..).limit(2).await?;
    let cursor = first.next.unwrap();
    let text = cursor.to_string();

    let mut altered = vec![String::new(), format!("{text}A"), "ü".repeat(9), text.to_lowercase()];
    for index in 0..text.len() {
        let (before, after) = text.split_at(index);
        altered.push(before.to_owned());
        altered
            .extend(["A", "g", "_"].map(|letter| [before, letter, after.split_at(1).1].concat()));
    }
    for altered in altered.iter().filter(|altered| **altered != text) {
        let error = match altered.parse::<Cursor>() {
            Ok(cursor) => own.range(..).after(cursor).await.unwrap_err(),
            Err(error) => error,
        };
        assert!(error.is_invalid() && error.to_string().contains("cursor"), "{altered}: {error}");
    }

    let foreign = [store.scoped("b/").range(..), own.range("0001"..), other.scoped("a/").range(..)];
    for read in foreign {
        assert_says(&read.after(cursor.clone()).await.unwrap_err(), "another range or cluster");
    }
    let earlier = quorate::Revision::new(first.header.revision.get() - 1);
    assert_says(
        &own.range(..).at(earlier).after(cursor).await.unwrap_err(),
        "remove the option at",
    );
    let sorted = || own.range(..).sort_by(SortBy::Version).limit(1);
    assert_eq!(sorted().await?.next, None);
    assert_says(&sorted().after(None).await.unwrap_err(), "remove sort_by");
    Ok(())
}

/// KV-59
async fn a_compacted_cursor_says_that_it_has_expired(via: Via) -> anyhow::Result<()> {
    let (_cluster, store) = via.open_single();
    fill(&store, 5).await?;
    let cursor = store.range(..).limit(2).await?.next;
    store.compact(store.put("k", "").await?.header.revision).await?;
    let error = store.range(..).after(cursor).await.unwrap_err();
    assert!(error.is_compacted());
    assert_says(&error, "the cursor has expired");
    Ok(())
}
