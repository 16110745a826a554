//! Handlers for `/v1/catalog`: reading nodes and services, and registering them directly in the catalog.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hyper::header::{self, HeaderName, HeaderValue};
use lictor_node::Topic;
use lictor_proto::Command;
use lictor_proto::v1::{Deregister, NodeRow, Register, ServiceRow};
use lictor_state::{Area, Outcome, State};
use serde::Serialize;

use crate::answer::error::ApiError;
use crate::answer::list::{self, Writer};
use crate::answer::reply::Reply;
use crate::request::acl::{Access, Reader, Resource};
use crate::request::ctx::{Ctx, ReadOptions};
use crate::request::filter::{Field, Filter, Row, Validate, fields};
use crate::routes::blocking::{self, ViewOf};
use crate::routes::rights;
use crate::wire;
use crate::wire::catalog::{CatalogService, Service};
use crate::wire::json;

mod request;

/// Maximum body size of a catalog registration.
const BODY_MAX_BYTES: usize = 512 * 1024;

/// Handles `GET /v1/catalog/datacenters`: returns only the local datacenter.
pub(crate) async fn datacenters(ctx: Ctx) -> Result<Reply, ApiError> {
    Ok(as_cached(
        &ctx,
        Reply::json(&[&ctx.shared.node.identity().datacenter]),
    ))
}

/// Adds the headers of Consul's agent cache if the request has `?cached`. Lictor serves every read from
/// current in-memory state, so it always reports a hit with age 0.
fn as_cached(ctx: &Ctx, reply: Reply) -> Reply {
    if !ctx.query().has("cached") {
        return reply;
    }
    let hit = HeaderName::from_static("x-cache");
    reply
        .with_header(hit, HeaderValue::from_static("HIT"))
        .with_header(header::AGE, HeaderValue::from_static("0"))
}

/// Handles `GET /v1/catalog/nodes`.
pub(crate) async fn nodes(ctx: Ctx) -> Result<Reply, ApiError> {
    let params = List::new(&ctx, fields::NODE)?;
    let view = ViewOf {
        index: |state: &State| state.area_index(Area::Nodes).0,
        render: |state: &Arc<State>| {
            let (state, sieve) = (Arc::clone(state), Arc::clone(&params.sieve));
            list::of(async move |mut out: Writer| {
                for near in sieve.rounds() {
                    for node in state.nodes() {
                        let is_shown =
                            sieve.is_in(near, node) && sieve.shows_node(node) && sieve.keeps(&**node);
                        out.row(is_shown, |text| json::push(text, &wire::catalog::Node::of(node)))
                            .await;
                    }
                }
                out
            })
        },
    };
    params.read(&ctx, Topic::Row(Area::Nodes, b""), &view).await
}

/// Handles `GET /v1/catalog/services`: returns each service name with the tags of all its instances.
pub(crate) async fn services(ctx: Ctx) -> Result<Reply, ApiError> {
    let params = List::new(&ctx, fields::CATALOG_SERVICE)?;
    let view = ViewOf {
        index: |state: &State| state.area_index(Area::Services).0,
        render: |state: &Arc<State>| {
            let (state, sieve) = (Arc::clone(state), Arc::clone(&params.sieve));
            list::within("{", "}", async move |mut out: Writer| {
                let mut names: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
                for service in state.services() {
                    if let Some(node) = state.node(&service.node)
                        && sieve.meta_matches(node)
                        && sieve.keeps(&fields::CatalogService { node, service })
                        && sieve.reader.sees(Resource::Service(&service.service))
                    {
                        let tags = service.tags.iter().map(String::as_str);
                        names.entry(&service.service).or_default().extend(tags);
                    }
                    out.pass().await;
                }
                for (name, tags) in &names {
                    out.entry(|text| push_named(text, name, tags)).await;
                }
                out
            })
        },
    };
    params
        .read_cached(&ctx, Topic::Row(Area::Services, b""), &view)
        .await
}

/// Handles `GET /v1/catalog/service/:service`.
pub(crate) async fn service(ctx: Ctx) -> Result<Reply, ApiError> {
    let name = wanted(&ctx, "Missing service name")?;
    let params = List::new(&ctx, fields::CATALOG_SERVICE)?;
    let view = ViewOf {
        index: |state: &State| state.service_index(&name).0,
        render: |state: &Arc<State>| {
            let (state, sieve, name) = (Arc::clone(state), Arc::clone(&params.sieve), name.clone());
            list::of(async move |mut out: Writer| {
                for near in sieve.rounds() {
                    for service in state.services_named(&name) {
                        let node = sieve
                            .node_of(&state, service)
                            .filter(|node| sieve.is_in(near, node));
                        let Some(node) = node else {
                            out.pass().await;
                            continue;
                        };
                        let is_shown = sieve.keeps(&fields::CatalogService { node, service });
                        let shown = |text: &mut _| json::push(text, &CatalogService::of(node, service));
                        out.row(is_shown, shown).await;
                    }
                }
                out
            })
        },
    };
    params
        .read_cached(
            &ctx,
            Topic::Row(Area::Service, name.to_lowercase().as_bytes()),
            &view,
        )
        .await
}

/// Handles `GET /v1/catalog/node/:node`. Responds with `null` for an unknown node.
pub(crate) async fn node(ctx: Ctx) -> Result<Reply, ApiError> {
    let name = wanted(&ctx, "Missing node name")?;
    let params = List::new(&ctx, fields::SERVICE)?;
    let view = ViewOf {
        index: |state: &State| state.node_index(&name).0,
        render: |state: &Arc<State>| {
            let Some(node) = find_node(&ctx, state, &name) else {
                return Reply::json(&());
            };
            let head = head_of(node, b'{');
            let (state, sieve, node) = (Arc::clone(state), Arc::clone(&params.sieve), Arc::clone(node));
            list::within(head, "}}", async move |mut out: Writer| {
                let mut services: Vec<_> = state.services_of_node(&node.node).collect();
                services.sort_by(|a, b| a.id.cmp(&b.id));
                for service in services {
                    // As in Consul, this endpoint also checks the ACL against the service ID.
                    let is_seen = sieve.reader.sees(Resource::Service(&service.id));
                    out.row(is_seen && sieve.shows_service(service), |text| {
                        push_named(text, &service.id, &Service::listed(service));
                    })
                    .await;
                }
                out
            })
        },
    };
    params
        .read(
            &ctx,
            Topic::Row(Area::Node, name.to_lowercase().as_bytes()),
            &view,
        )
        .await
}

/// Handles `GET /v1/catalog/node-services/:node`: returns a node with its services as a list.
pub(crate) async fn node_services(ctx: Ctx) -> Result<Reply, ApiError> {
    let name = wanted(&ctx, "Missing node name")?;
    let params = List::new(&ctx, fields::SERVICE)?;
    let view = ViewOf {
        index: |state: &State| state.node_index(&name).0,
        render: |state: &Arc<State>| {
            let Some(node) = find_node(&ctx, state, &name) else {
                return Reply::json_bytes(&b"{\"Node\":null,\"Services\":null}"[..]);
            };
            let mut services = state.services_of_node(&node.node);
            if !services.any(|service| params.sieve.shows_service(service)) {
                let mut text = head_of(node, b'[');
                text.truncate(text.len() - 1);
                text.extend_from_slice(b"null}");
                return Reply::json_bytes(text);
            }
            let head = head_of(node, b'[');
            let (state, sieve, node) = (Arc::clone(state), Arc::clone(&params.sieve), Arc::clone(node));
            list::within(head, "]}", async move |mut out: Writer| {
                for service in state.services_of_node(&node.node) {
                    let is_shown = sieve.shows_service(service);
                    out.row(is_shown, |text| json::push(text, &Service::listed(service)))
                        .await;
                }
                out
            })
        },
    };
    params
        .read(
            &ctx,
            Topic::Row(Area::Node, name.to_lowercase().as_bytes()),
            &view,
        )
        .await
}

/// Handles `GET /v1/catalog/connect/:service`. Lictor has no service mesh, so the list of proxies is always
/// empty.
pub(crate) async fn no_mesh(ctx: Ctx) -> Result<Reply, ApiError> {
    wanted(&ctx, "Missing service name")?;
    let params = List::new(&ctx, fields::CATALOG_SERVICE)?;
    none_of_a_mesh(&ctx, &params).await
}

/// Serves an empty list with the index of the services table.
pub(super) async fn none_of_a_mesh(ctx: &Ctx, params: &List) -> Result<Reply, ApiError> {
    let view = ViewOf {
        index: |state: &State| state.area_index(Area::Services).0,
        render: |_: &Arc<State>| Reply::json_bytes(&b"[]"[..]),
    };
    params
        .read_cached(ctx, Topic::Row(Area::Services, b""), &view)
        .await
}

/// Handles `PUT /v1/catalog/register`.
pub(crate) async fn register(mut ctx: Ctx) -> Result<Reply, ApiError> {
    ctx.refuse_paid_features()?;
    let body = ctx.body(BODY_MAX_BYTES).await?;
    let own = &ctx.shared.node.identity().datacenter;
    let register = request::register(&body, own)?;
    ctx.check_datacenter()?;
    may_register(&ctx, &register)?;
    apply(&ctx, Command::Register(register)).await
}

/// Authorizes a catalog registration. `node:write` is required only if the registration changes the node.
fn may_register(ctx: &Ctx, register: &Register) -> Result<(), ApiError> {
    if !ctx.shared.acl.is_enabled() {
        return Ok(());
    }
    let name = register.node.as_ref().map_or("", |node| &node.node);
    let known = ctx.shared.node.view().node(name).cloned();
    let is_kept = known.is_some() && register.skip_node_update;
    if let Some(node) = register.node.as_ref().filter(|_| !is_kept)
        && changes(known.as_ref(), node)
    {
        rights::node(ctx, &node.node, &node.id)?;
    }
    if let Some(service) = &register.service {
        rights::service(ctx, name, &service.id, &service.service)?;
    }
    for check in &register.checks {
        let view = ctx.shared.node.view();
        let own = register
            .service
            .as_ref()
            .filter(|service| service.id == check.service_id);
        let of = own.or_else(|| view.service(name, &check.service_id).map(|service| &**service));
        rights::check(
            ctx,
            name,
            &check.check_id,
            of.map_or("", |service| &service.service),
        )?;
    }
    Ok(())
}

/// Returns whether a registration creates the node or changes its fields.
fn changes(known: Option<&Arc<NodeRow>>, given: &NodeRow) -> bool {
    known.is_none_or(|known| {
        let same = NodeRow {
            // A registration without a node ID keeps the existing ID.
            id: if given.id.is_empty() {
                String::new()
            } else {
                known.id.clone()
            },
            create_index: given.create_index,
            modify_index: given.modify_index,
            ..(**known).clone()
        };
        same != *given
    })
}

/// Handles `PUT /v1/catalog/deregister`. Responds with `true` even if the target does not exist.
pub(crate) async fn deregister(mut ctx: Ctx) -> Result<Reply, ApiError> {
    ctx.refuse_paid_features()?;
    let body = ctx.body(BODY_MAX_BYTES).await?;
    let own = &ctx.shared.node.identity().datacenter;
    let deregister = request::deregister(&body, own)?;
    ctx.check_datacenter()?;
    may_deregister(&ctx, &deregister)?;
    apply(&ctx, Command::Deregister(deregister)).await
}

/// Authorizes a deregistration. `service:write` suffices for a service instance and its checks; anything else
/// requires `node:write`.
fn may_deregister(ctx: &Ctx, gone: &Deregister) -> Result<(), ApiError> {
    let may_all = rights::node(ctx, &gone.node, "");
    let view = ctx.shared.node.view();
    let service = match view.check(&gone.node, &gone.check_id) {
        Some(check) => Some(&check.service_name),
        None if gone.check_id.is_empty() => {
            let service = view.service(&gone.node, &gone.service_id);
            service.map(|service| &service.service)
        }
        None => None,
    };
    match service.filter(|name| may_all.is_err() && !name.is_empty()) {
        Some(name) => ctx.authorize(Resource::Service(name), Access::Write),
        None => may_all,
    }
}

async fn apply(ctx: &Ctx, command: Command) -> Result<Reply, ApiError> {
    match ctx.shared.node.propose(command).await? {
        Outcome::Failed(error) => Err(error.into()),
        _ => Ok(Reply::bool(true)),
    }
}

/// The query parameters that the catalog and health list endpoints share.
pub(super) struct List {
    options: ReadOptions,
    pub(super) sieve: Arc<Sieve>,
}

/// Selects the rows of a list by `?filter`, `?node-meta`, `?tag` and ACL permissions, and orders them by
/// `?near`.
pub(super) struct Sieve {
    filter: Filter,
    meta: Vec<(String, String)>,
    tags: Vec<String>,
    near: Option<String>,
    pub(super) reader: Reader,
}

impl List {
    /// Parses the query parameters.
    ///
    /// # Errors
    ///
    /// Returns 400 or 500 with Consul's text. Errors that Consul detects during the read itself carry the
    /// query metadata headers of a failed read.
    pub(super) fn new(ctx: &Ctx, fields: &'static [Field]) -> Result<Self, ApiError> {
        Self::parse(ctx, fields, ApiError::with_failed_read_headers)
    }

    /// Like [`Self::new`], but errors carry no query metadata headers. Consul serves `/v1/health/service`
    /// that way.
    ///
    /// # Errors
    ///
    /// Returns 400 or 500 with Consul's text.
    pub(super) fn bare(ctx: &Ctx, fields: &'static [Field]) -> Result<Self, ApiError> {
        Self::parse(ctx, fields, std::convert::identity)
    }

    fn parse(ctx: &Ctx, fields: &'static [Field], dress: fn(ApiError) -> ApiError) -> Result<Self, ApiError> {
        ctx.refuse_paid_features()?;
        let options = ctx.read_options()?;
        ctx.check_datacenter().map_err(dress)?;
        let query = ctx.query();
        let text = |value: Cow<'_, [u8]>| String::from_utf8_lossy(&value).into_owned();
        let filter = Filter::new(
            &query.text("filter").unwrap_or_default(),
            fields,
            Validate::Always,
        )
        .map_err(|error| dress(error.into()))?;
        let meta = query
            .all("node-meta")
            .map(text)
            .map(|pair| match pair.split_once(':') {
                Some((key, value)) => (key.to_owned(), value.to_owned()),
                None => (pair, String::new()),
            });
        let near = query.non_empty("near").map(|near| match &*near {
            "_agent" => ctx.agent_node().to_owned(),
            near => near.to_owned(),
        });
        // `/v1/health/node/` ignores `?node-meta`.
        let has_meta = ctx.route != "/v1/health/node/";
        let sieve = Sieve {
            filter,
            meta: meta.filter(|_| has_meta).collect(),
            tags: query.all("tag").map(text).collect(),
            near,
            reader: ctx.reader().clone(),
        };
        Ok(Self {
            options,
            sieve: Arc::new(sieve),
        })
    }

    /// Serves the list, blocking first if the client passed `?index`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`blocking::read`].
    pub(super) async fn read(
        &self,
        ctx: &Ctx,
        topic: Topic<'_>,
        view: &impl blocking::View,
    ) -> Result<Reply, ApiError> {
        let reply = blocking::read(ctx, self.options, &[topic], view).await?;
        Ok(reply.with_effective_consistency(self.options.effective_consistency()))
    }

    /// Like [`Self::read`], for endpoints that support `?cached`. See [`with_cache_headers`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`blocking::read`].
    pub(super) async fn read_cached(
        &self,
        ctx: &Ctx,
        topic: Topic<'_>,
        view: &impl blocking::View,
    ) -> Result<Reply, ApiError> {
        Ok(as_cached(ctx, self.read(ctx, topic, view).await?))
    }
}

impl Sieve {
    /// Returns whether `row` matches `?filter`. The filter was already validated against the row's fields, so
    /// evaluation cannot fail.
    pub(super) fn keeps(&self, row: &dyn Row) -> bool {
        self.filter.keep(row).unwrap_or(false)
    }

    pub(super) fn meta_matches(&self, node: &NodeRow) -> bool {
        let mut wanted = self.meta.iter();
        wanted.all(|(key, value)| node.meta.get(key) == Some(value))
    }

    fn shows_node(&self, node: &NodeRow) -> bool {
        self.meta_matches(node) && self.reader.sees(Resource::Node(&node.node))
    }

    fn shows_service(&self, service: &ServiceRow) -> bool {
        self.keeps(service) && self.reader.sees(Resource::Service(&service.service))
    }

    /// Returns the node of a service instance if the instance passes the tag, node metadata and ACL checks.
    /// The caller still applies `?filter`.
    pub(super) fn node_of<'a>(&self, state: &'a State, service: &ServiceRow) -> Option<&'a Arc<NodeRow>> {
        // Tag comparison is case-insensitive.
        let has = |wanted: &String| service.tags.iter().any(|tag| tag.eq_ignore_ascii_case(wanted));
        if !self.tags.iter().all(has) || !self.reader.sees(Resource::Service(&service.service)) {
            return None;
        }
        state.node(&service.node).filter(|node| self.shows_node(node))
    }

    /// Returns the passes to make over the list. Lictor has no network coordinates, so `?near` only sorts the
    /// named node first: one pass emits that node's rows, and a second pass emits the rest.
    pub(super) fn rounds(&self) -> impl Iterator<Item = Option<bool>> + Send + use<> {
        let rounds = match self.near {
            Some(_) => [Some(true), Some(false)],
            None => [None; 2],
        };
        rounds.into_iter().take(1 + usize::from(self.near.is_some()))
    }

    /// Returns whether the rows of `node` belong to this pass.
    pub(super) fn is_in(&self, round: Option<bool>, node: &NodeRow) -> bool {
        round.is_none_or(|is_near| {
            let near = self.near.as_deref().unwrap_or_default();
            node.node.eq_ignore_ascii_case(near) == is_near
        })
    }
}

/// Encodes the start of a node response, up to and including the bracket that opens `Services`.
fn head_of(node: &NodeRow, bracket: u8) -> Vec<u8> {
    let mut head = b"{\"Node\":".to_vec();
    json::push(&mut head, &wire::catalog::Node::of(node));
    head.extend_from_slice(b",\"Services\":");
    head.push(bracket);
    head
}

/// Appends a `"name":value` member of a JSON object.
fn push_named(out: &mut Vec<u8>, name: &str, value: &impl Serialize) {
    json::push_str(out, name.as_bytes());
    out.push(b':');
    json::push(out, value);
}

fn find_node<'a>(ctx: &Ctx, state: &'a State, name: &str) -> Option<&'a Arc<NodeRow>> {
    state
        .node(name)
        .or_else(|| state.node_by_id(name))
        .filter(|node| ctx.reader().sees(Resource::Node(&node.node)))
}

/// Returns the name in the URL path after the route's prefix.
///
/// # Errors
///
/// Returns 400 with the text `missing` if the name is empty, or the error for invalid read options.
pub(super) fn wanted(ctx: &Ctx, missing: &'static str) -> Result<String, ApiError> {
    match ctx.param_text() {
        name if name.is_empty() => {
            // Invalid read options take precedence over the missing name.
            ctx.refuse_paid_features()?;
            ctx.read_options()?;
            Err(ApiError::bad_request(missing))
        }
        name => Ok(name.into_owned()),
    }
}
