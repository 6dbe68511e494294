//! An old and a new version of a type share records (HLP-24, HLP-27).

use std::collections::{BTreeMap, HashSet};

use fastrand::Rng;
use quorate::Store;
use quorate::internals::repetitions;
use quorate::typed::check_type_change;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::cluster::assert_says;
use super::via::Via;

/// A record in both versions. `Extra` has the fields that only the new version knows.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Tenant<Extra, State> {
    quota: u128,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    owner: Option<Shard<Extra, State>>,
    list: Vec<Shard<Extra, State>>,
    map: BTreeMap<u32, Shard<Extra, State>>,
    tags: HashSet<u32>,
    extra: Extra,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Shard<Extra, State> {
    id: u32,
    node: Option<u32>,
    state: State,
    #[serde(flatten)]
    extra: Extra,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[expect(clippy::empty_structs_with_brackets, reason = "a unit struct would be `null`")]
struct OldExtra {}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct NewExtra {
    token: Option<u64>,
    #[serde(default)]
    days: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
enum OldState {
    #[default]
    Running,
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
enum NewState {
    #[default]
    Running,
    Paused,
    Moving,
}

type OldTenant = Tenant<OldExtra, OldState>;
type NewTenant = Tenant<NewExtra, NewState>;

/// Makes a change that both versions can make. `id` is new.
fn change_shared<Extra: Default, State: Default>(
    tenant: &mut Tenant<Extra, State>,
    id: u32,
    mut rng: Rng,
) {
    let shard = || Shard { id, ..Shard::default() };
    let node = rng.bool().then(|| rng.u32(..3));
    let at = rng.usize(..tenant.list.len().max(1));
    let key = rng.u32(..4);
    match rng.u32(..14) {
        0 => tenant.quota = rng.u128(..),
        1 => tenant.owner = tenant.owner.is_none().then(shard),
        2 => tenant.owner.iter_mut().for_each(|owner| owner.node = node),
        3 | 4 => tenant.list.insert(rng.usize(..=tenant.list.len()), shard()),
        5 => tenant.list.retain(|_| rng.u32(..4) > 0),
        6 => rng.shuffle(&mut tenant.list),
        7 => tenant.list.iter_mut().for_each(|shard| shard.node = node),
        8 => tenant.list.get_mut(at).into_iter().for_each(|shard| shard.state = State::default()),
        9 => tenant.map.entry(key).or_insert_with(shard).node = node,
        10 => tenant.map.retain(|other, _| *other != key),
        11 => tenant.tags.extend([id]),
        12 => tenant.tags = tenant.tags.iter().copied().collect(),
        _ => {}
    }
}

/// Sets what only the new version knows.
fn change_new(tenant: &mut NewTenant, mut rng: Rng) {
    tenant.extra.token = rng.bool().then(|| rng.u64(..));
    for shard in tenant.owner.iter_mut().chain(&mut tenant.list).chain(tenant.map.values_mut()) {
        shard.extra = NewExtra { token: rng.bool().then(|| rng.u64(..)), days: rng.u32(..3) };
        shard.state = rng.choice([NewState::Running, NewState::Paused, NewState::Moving]).unwrap();
    }
}

/// Changes the record through one of the six routes of a change.
async fn edit<T>(store: &Store, route: u32, change: impl Fn(&mut T)) -> anyhow::Result<()>
where
    T: Serialize + DeserializeOwned,
{
    let records = store.typed::<T>();
    let mut record = records.get("k").await?.unwrap();
    change(&mut record.value);
    match route {
        0 => _ = records.update("k", &change).await?,
        1 => {
            let put = store.transact(async |tx| {
                let mut value = records.within(tx).get("k").await?.unwrap();
                change(&mut value);
                records.within(tx).put("k", value)
            });
            put.await?;
        }
        2 => _ = records.write_back(&record).await?,
        3 => _ = store.txn().then(records.write_back(&record)).await?,
        4 => {
            store.lock("l").acquire().await?.release().then(records.write_back(&record)).await?;
        }
        _ => {
            store.queue("jobs").enqueue("job").await?;
            store.queue("jobs").claim().await?.ack().then(records.write_back(&record)).await?;
        }
    }
    Ok(())
}

/// The new version reads what it would read if it had made all changes itself.
#[tokio::test]
async fn generated_edits_of_two_versions_lose_nothing() -> anyhow::Result<()> {
    let (_cluster, store) = Via::Node.open_single();
    for seed in 0..repetitions(400) {
        let mut rng = Rng::with_seed(seed);
        let mut model = NewTenant::default();
        store.typed::<OldTenant>().put("k", OldTenant::default()).await?;
        for id in 0..40 {
            let route = rng.u32(..6);
            let choices = rng.fork();
            match rng.u32(..5) {
                0 => {
                    change_new(&mut model, choices.clone());
                    edit(&store, route, |tenant| change_new(tenant, choices.clone())).await?;
                }
                version => {
                    change_shared(&mut model, id, choices.clone());
                    let old = |tenant: &mut OldTenant| change_shared(tenant, id, choices.clone());
                    let new = |tenant: &mut NewTenant| change_shared(tenant, id, choices.clone());
                    if version == 1 {
                        edit(&store, route, new).await?;
                    } else {
                        edit(&store, route, old).await?;
                    }
                }
            }
            let read = store.typed::<NewTenant>().get("k").await?.unwrap().value;
            assert_eq!(read, model, "seed {seed}, step {id}, route {route}");
        }
    }
    Ok(())
}

/// HLP-25. Such an edit can lose unknown fields, but never gives them to another shard.
#[tokio::test]
async fn several_changes_in_one_edit_mix_up_no_tokens() -> anyhow::Result<()> {
    let (_cluster, store) = Via::Node.open_single();
    let shard = |id: u32| {
        let extra = NewExtra { token: Some(id.into()), days: 0 };
        Shard { id, node: Some(id), state: NewState::Paused, extra }
    };
    let mut kept = 0;
    for seed in 0..repetitions(4000) {
        let mut rng = Rng::with_seed(seed);
        let list = (0..rng.u32(1..5)).map(shard).collect();
        store.typed::<NewTenant>().put("k", NewTenant { list, ..NewTenant::default() }).await?;
        let change = |tenant: &mut OldTenant| {
            let mut rng = rng.clone();
            for id in 10..14 {
                change_shared(tenant, id, rng.fork());
            }
            if rng.bool() {
                tenant.list.iter_mut().zip(0..).for_each(|(shard, rank)| shard.node = Some(rank));
            }
        };
        store.typed::<OldTenant>().update("k", change).await?;

        let stored = store.get("k").await?.kv.unwrap();
        let stored: serde_json::Value = serde_json::from_slice(stored.value())?;
        // A new shard in the place of an old one counts as a change of it.
        for shard in stored["list"].as_array().unwrap() {
            if shard["id"].as_u64() < Some(10) && !shard["token"].is_null() {
                assert_eq!(shard["token"], shard["id"], "seed {seed}");
                kept += 1;
            }
        }
    }
    assert!(kept > repetitions(4000), "only {kept} tokens are left");
    Ok(())
}

#[test]
fn the_check_accepts_new_fields_and_variants() -> anyhow::Result<()> {
    let mut old = [OldTenant::default(), OldTenant::default()];
    let mut new = [NewTenant::default(), NewTenant::default()];
    for id in 0..60 {
        change_shared(&mut old[1], id, Rng::with_seed(id.into()));
        change_shared(&mut new[1], id, Rng::with_seed(u64::from(id) + 100));
    }
    change_new(&mut new[1], Rng::with_seed(1));
    assert!(new[1].list.iter().any(|shard| shard.state != NewState::Running));
    check_type_change(&old, &new)?;

    assert_says(&check_type_change::<u32, u32>(&[1], &[]).unwrap_err(), "new type has no sample");
    Ok(())
}

/// Defines a struct with one field, and returns a sample inside a map and a list.
macro_rules! sample {
    ($(#[$attribute:meta])* $name:ident: $type:ty = $value:expr) => {{
        #[derive(Serialize, Deserialize)]
        struct Sample {
            $(#[$attribute])*
            $name: $type,
        }
        [BTreeMap::from([("list".to_owned(), vec![Sample { $name: $value }])])]
    }};
}

#[test]
fn the_check_names_the_field_that_a_rollout_would_break() {
    fn ninety() -> u32 {
        90
    }

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    fn is_zero(days: &u32) -> bool {
        *days == 0
    }

    let renamed = sample!(#[serde(alias = "node")] attached_to: Option<u32> = Some(2));
    let cases = [
        (
            check_type_change(&sample!(node: Option<u32> = Some(1)), &renamed),
            r#"the old type loses the field "list[0].node""#,
        ),
        (
            check_type_change(&sample!(node: u32 = 1), &renamed),
            r#"the old type cannot decode the field "list[0]" of the record"#,
        ),
        (check_type_change(&sample!(node: u32 = 1), &renamed), "missing field `node`"),
        (
            check_type_change(&sample!(node: Option<u32> = None), &renamed),
            "duplicate field `attached_to`",
        ),
        (
            check_type_change(&sample!(n: u8 = 1), &sample!(n: u32 = 300)),
            r#"the old type cannot decode the field "list[0].n""#,
        ),
        (
            check_type_change(&sample!(n: f32 = 0.5), &sample!(n: f64 = 0.123_456_789_012)),
            r#"the old type reads another value in the field "list[0].n""#,
        ),
        (
            check_type_change(
                &sample!(#[serde(default, skip_serializing_if = "is_zero")] days: u32 = 0),
                &sample!(#[serde(default = "ninety")] days: u32 = 7),
            ),
            r#"the old type loses the field "list[0].days""#,
        ),
    ];
    for (result, text) in cases {
        let error = result.expect_err(text);
        assert!(error.is_invalid());
        assert_says(&error, text);
    }
}
