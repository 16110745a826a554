//! Handlers for `/v1/catalog`: reading nodes and services, and registering them directly in the catalog.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hyper::header::{self, HeaderValue};
use lictor_filter::{Field, Filter, Row, Validate, catalog};
use lictor_node::{Consistency, Topic};
use lictor_proto::Command;
use lictor_proto::v1::{Deregister, NodeRow, Register, ServiceRow};
use lictor_query::{node_for_wan, service_for_wan};
use lictor_state::{Outcome, State, WatchScope};
use serde::Serialize;

use crate::request::acl::{Access, Permit, ReadScope, RequestAuthorizer, Resource};
use crate::request::cache_control::{X_CACHE, X_CACHE_UNTIL_NS};
use crate::request::context::RequestContext;
use crate::request::read_options::ReadOptions;
use crate::response::error::ApiError;
use crate::response::json_list_encoder::{self, ListWriter};
use crate::response::reply::Reply;
use crate::routes::blocking_query::{self, FnView, Sharing};
use crate::routes::catalog_acl;
use crate::wire;
use crate::wire::catalog_json::{CatalogService, Service};
use crate::wire::json;

mod request;

/// Maximum body size of a catalog registration.
pub(crate) const BODY_MAX_BYTES: usize = 512 * 1024;

/// Handles `GET /v1/catalog/datacenters`: returns this datacenter, and then the others by round-trip time.
pub(crate) async fn datacenters(ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.api.node.reads().wait_for_state().await;
    let others = ctx.api.node.datacenters();
    let names = std::iter::once(&*ctx.api.node.identity().datacenter)
        .chain(others.iter().map(|other| &**other.name()));
    let reply = Reply::json(&names.collect::<Vec<_>>());
    Ok(with_cache_headers(&ctx, ctx.authz(), reply))
}

/// Adds the headers of Consul's agent cache if the request has `?cached`. A server's state serves as its cache, so it
/// always reports a hit. `reader` is the authorizer that has filtered the result. It differs from the request's
/// authorizer if a prepared query has its own token.
pub(super) fn with_cache_headers(
    ctx: &RequestContext,
    reader: &RequestAuthorizer,
    mut reply: Reply,
) -> Reply {
    if !ctx.route.is_cached(ctx.param(), ctx.query()) {
        return reply;
    }
    if ctx.caller.is_agent() {
        let tokens = [ctx.authz(), reader]
            .into_iter()
            .filter_map(RequestAuthorizer::token);
        let expires_ns = tokens.map(|token| token.expires_ns).filter(|ns| *ns != 0).min();
        reply = reply.with_header(X_CACHE_UNTIL_NS, expires_ns.unwrap_or(u64::MAX).into());
    }
    let age_secs = reply.meta().map_or(0, |meta| meta.last_contact_ms / 1000);
    reply
        .with_header(X_CACHE, HeaderValue::from_static("HIT"))
        .with_header(header::AGE, age_secs.into())
}

/// Handles `GET /v1/catalog/nodes`.
pub(crate) async fn nodes(ctx: RequestContext) -> Result<Reply, ApiError> {
    let params = ListParams::new(&ctx, catalog::NODE)?;
    let view = FnView {
        index: |state: &State| state.scope_index(WatchScope::Nodes).0,
        render: |state: &Arc<State>| {
            let (state, selector) = (Arc::clone(state), Arc::clone(&params.selector));
            json_list_encoder::json_array(async move |mut out: ListWriter| {
                for near in selector.passes() {
                    for node in selector.candidate_nodes(&state) {
                        if !(selector.is_in_pass(near, node) && selector.includes_node(node)) {
                            out.skip_row().await;
                            continue;
                        }
                        let write = |text: &mut _| {
                            if selector.matches(&**node) {
                                let node = node_for_wan(node, selector.is_translated);
                                json::push(text, &wire::catalog_json::Node::from_row(&node));
                            }
                        };
                        out.reusable_entry((&node.node, node.modify_index), write).await;
                    }
                }
                out
            })
        },
    };
    params.read(&ctx, WatchScope::Nodes, "", view).await
}

/// Handles `GET /v1/catalog/services`: returns each service name with the tags of all its instances.
pub(crate) async fn services(ctx: RequestContext) -> Result<Reply, ApiError> {
    let mut params = ListParams::new(&ctx, catalog::CATALOG_SERVICE)?.joined_with_nodes();
    // On this endpoint, a filter can also select by the fields of the node.
    params.depends_on_nodes |= ctx.query().non_empty("filter").is_some();
    let selects_nodes = params.depends_on_nodes;
    let view = FnView {
        index: |state: &State| params.index(state, state.scope_index(WatchScope::Services).0),
        render: |state: &Arc<State>| {
            let (state, selector) = (Arc::clone(state), Arc::clone(&params.selector));
            json_list_encoder::embedded_json_array("{", "}", async move |mut out: ListWriter| {
                let mut names: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
                // This list needs no permission on nodes, so an unreadable node counts as one without content.
                let blank = NodeRow::default();
                let instances: Box<dyn Iterator<Item = _> + Send> = if selector.has_meta() {
                    let nodes = selector.candidate_nodes(&state);
                    Box::new(nodes.flat_map(|node| state.services_of_node(&node.node)))
                } else if selects_nodes {
                    state.services()
                } else {
                    state.services_with_distinct_tags()
                };
                for service in instances {
                    let stored = selects_nodes.then(|| state.node(&service.node)).flatten();
                    let stored = stored.map_or(&blank, |node| &**node);
                    let is_visible = selects_nodes && selector.reader.can_see(Resource::Node(&stored.node));
                    let node = if is_visible { stored } else { &blank };
                    // The stored metadata decides only whether the response is marked as filtered.
                    if selector.meta_matches(stored)
                        && selector.reader.can_read(Resource::Service(&service.service))
                        && selector.meta_matches(node)
                        && selector.matches(&catalog::CatalogService { node, service })
                    {
                        let tags = service.tags.iter().map(String::as_str);
                        names.entry(&service.service).or_default().extend(tags);
                    }
                    out.skip_row().await;
                }
                for (name, tags) in &names {
                    out.entry(|text| push_member(text, name, tags)).await;
                }
                out
            })
        },
    };
    params.read(&ctx, WatchScope::Services, "", view).await
}

/// Handles `GET /v1/catalog/service/:service`.
pub(crate) async fn service(ctx: RequestContext) -> Result<Reply, ApiError> {
    let name = required_name(&ctx, "Missing service name")?;
    let params = ListParams::new(&ctx, catalog::CATALOG_SERVICE)?;
    let view = FnView {
        index: |state: &State| state.service_index(&name).0,
        render: |state: &Arc<State>| {
            let (state, selector, name) = (Arc::clone(state), Arc::clone(&params.selector), name.clone());
            json_list_encoder::json_array(async move |mut out: ListWriter| {
                for near in selector.passes() {
                    for service in state.services_named(&name) {
                        let node = selector
                            .node_of(&state, service)
                            .filter(|node| selector.is_in_pass(near, node));
                        let Some(node) = node else {
                            out.skip_row().await;
                            continue;
                        };
                        let write = |text: &mut _| {
                            if selector.matches(&catalog::CatalogService { node, service }) {
                                let node = node_for_wan(node, selector.is_translated);
                                let service = service_for_wan(service, selector.is_translated);
                                json::push(text, &CatalogService::from_rows(&node, &service));
                            }
                        };
                        let version = (&node.node, node.modify_index, &service.id, service.modify_index);
                        out.reusable_entry(version, write).await;
                    }
                }
                out
            })
        },
    };
    params.read(&ctx, WatchScope::Service, &name, view).await
}

/// Handles `GET /v1/catalog/node/:node`. Responds with `null` for an unknown node.
pub(crate) async fn node(ctx: RequestContext) -> Result<Reply, ApiError> {
    let name = required_name(&ctx, "Missing node name")?;
    // The name can also be a node ID, whose index does not cover the node's services.
    let params = ListParams::new(&ctx, catalog::SERVICE)?.also_depending_on(WatchScope::Node);
    let view = FnView {
        index: |state: &State| state.node_index(&name).0,
        render: |state: &Arc<State>| {
            let Some(node) = find_node(&ctx, state, &name) else {
                return Reply::json(&());
            };
            let head = node_prefix(&node_for_wan(node, params.selector.is_translated), b'{');
            let (state, selector, node) = (Arc::clone(state), Arc::clone(&params.selector), Arc::clone(node));
            json_list_encoder::embedded_json_array(head, "}}", async move |mut out: ListWriter| {
                let mut services: Vec<_> = state.services_of_node(&node.node).collect();
                services.sort_by(|a, b| a.id.cmp(&b.id));
                for service in services {
                    // As in Consul, this endpoint requires `service:read` on the service's ID as well as on
                    // its name.
                    let is_readable = selector.reader.can_read(Resource::Service(&service.id));
                    out.row(is_readable && selector.includes_service(service), |text| {
                        push_member(
                            text,
                            &service.id,
                            &Service::for_list(&service_for_wan(service, selector.is_translated)),
                        );
                    })
                    .await;
                }
                out
            })
        },
    };
    params.read(&ctx, WatchScope::Node, &name, view).await
}

/// Handles `GET /v1/catalog/node-services/:node`: returns a node with its services as a list.
pub(crate) async fn node_services(ctx: RequestContext) -> Result<Reply, ApiError> {
    let name = required_name(&ctx, "Missing node name")?;
    // The name can also be a node ID, whose index does not cover the node's services.
    let params = ListParams::new(&ctx, catalog::SERVICE)?.also_depending_on(WatchScope::Node);
    let view = FnView {
        index: |state: &State| state.node_index(&name).0,
        render: |state: &Arc<State>| {
            let Some(node) = find_node(&ctx, state, &name) else {
                return Reply::json_bytes(&b"{\"Node\":null,\"Services\":null}"[..]);
            };
            // Without a filter, Consul returns `null` if there are no services, but `[]` if ACLs hide all of them.
            // That reveals as much as the filtered flag, so an anonymous caller gets `null` in both cases.
            let is_listed_or_reported = |service: &Arc<ServiceRow>| {
                !ctx.authz().is_anonymous() || ctx.authz().can_read(Resource::Service(&service.service))
            };
            let has_filter = ctx.query().non_empty("filter").is_some();
            if !has_filter && !state.services_of_node(&node.node).any(is_listed_or_reported) {
                let mut text = node_prefix(&node_for_wan(node, params.selector.is_translated), b'[');
                text.truncate(text.len() - 1);
                text.extend_from_slice(b"null}");
                return Reply::json_bytes(text);
            }
            let head = node_prefix(&node_for_wan(node, params.selector.is_translated), b'[');
            let (state, selector, node) = (Arc::clone(state), Arc::clone(&params.selector), Arc::clone(node));
            json_list_encoder::embedded_json_array(head, "]}", async move |mut out: ListWriter| {
                for service in state.services_of_node(&node.node) {
                    let is_included = selector.includes_service(service);
                    out.row(is_included, |text| {
                        json::push(
                            text,
                            &Service::for_list(&service_for_wan(service, selector.is_translated)),
                        );
                    })
                    .await;
                }
                out
            })
        },
    };
    params.read(&ctx, WatchScope::Node, &name, view).await
}

/// Handles `GET /v1/catalog/connect/:service`. Lictor has no service mesh, so the list of proxies is always
/// empty.
pub(crate) async fn connect_service(ctx: RequestContext) -> Result<Reply, ApiError> {
    required_name(&ctx, "Missing service name")?;
    let params = ListParams::new(&ctx, catalog::CATALOG_SERVICE)?;
    empty_mesh_list(&ctx, &params).await
}

/// Serves the empty list that service mesh endpoints return, with the services table's index as
/// `X-Consul-Index`.
pub(super) async fn empty_mesh_list(ctx: &RequestContext, params: &ListParams) -> Result<Reply, ApiError> {
    let view = FnView {
        index: |state: &State| state.scope_index(WatchScope::Services).0,
        render: |_: &Arc<State>| Reply::json_bytes(&b"[]"[..]),
    };
    params.read(ctx, WatchScope::Services, "", view).await
}

/// Handles `PUT /v1/catalog/register`.
pub(crate) async fn register(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.reject_enterprise_params()?;
    let body = ctx.body(BODY_MAX_BYTES).await?;
    let datacenter = &ctx.api.node.identity().datacenter;
    let mut register = request::register(&body, datacenter)?;
    // Node names are case-insensitive. In Consul, registering a service on `Web-1` when the node is called `web-1` needs no
    // `node:write`. If the token lacks that permission, keep the stored spelling, so that the request does not change the node.
    if let Some(node) = &mut register.node
        && let Some(existing) = ctx.api.node.view().node(&node.node)
        && existing.node != node.node
        && ctx
            .authorize(Resource::Node(&existing.node), Access::Write)
            .is_err()
    {
        node.node.clone_from(&existing.node);
    }
    let mut permit = authorize_register(&ctx, &register)?;
    if permit.is_none() {
        // The registration was allowed only because it changes nothing. It is not proposed, because the node
        // could change before the command is applied. That must hold for the current state, not a stale one.
        ctx.read_barrier(Consistency::Default).await?;
        permit = authorize_register(&ctx, &register)?;
    }
    let Some(permit) = permit else {
        return Ok(Reply::bool(true));
    };
    apply(&ctx, &permit, Command::Register(Box::new(register))).await
}

/// Authorizes a catalog registration. `node:write` is required only if the registration changes the node.
/// Returns `None` for a registration that changes nothing and that the token has no permission to write.
fn authorize_register(ctx: &RequestContext, register: &Register) -> Result<Option<Permit>, ApiError> {
    let name = register.node.as_ref().map_or("", |node| &node.node);
    if !ctx.api.acl.is_enabled() {
        return ctx.permit(Resource::Node(name)).map(Some);
    }
    ctx.authz().check_token()?;
    // Consul reports a missing permission on the service before one on the node.
    if let Some(service) = &register.service {
        ctx.authorize(Resource::Service(&service.service), Access::Write)?;
    }
    let mut permit = None;
    let existing = ctx.api.node.view().node(name).cloned();
    let skips_node_update = existing.is_some() && register.skip_node_update;
    if let Some(node) = register.node.as_ref().filter(|_| !skips_node_update)
        && changes_node(existing.as_ref(), node)
    {
        catalog_acl::authorize_node(ctx, &node.node, &node.id)?.add_to(&mut permit);
    }
    if let Some(service) = &register.service {
        catalog_acl::authorize_service(ctx, name, &service.id, &service.service)?.add_to(&mut permit);
    }
    for check in &register.checks {
        let view = ctx.api.node.view();
        let registered = register
            .service
            .as_ref()
            .filter(|service| service.id == check.service_id);
        let owner = registered.or_else(|| view.service(name, &check.service_id).map(|service| &**service));
        // The catalog finds a service ID in any case, but Consul requires a check's `ServiceID` to match exactly.
        let owner = owner.filter(|service| service.id == check.service_id);
        if owner.is_none() && !check.service_id.is_empty() {
            let (service, check) = (&check.service_id, &check.check_id);
            return Err(ApiError::internal(format!(
                "Unknown service ID '{service}' for check ID '{check}'"
            )));
        }
        catalog_acl::authorize_check(
            ctx,
            name,
            &check.check_id,
            &check.service_id,
            owner.map_or("", |service| &service.service),
        )?
        .add_to(&mut permit);
    }
    Ok(permit.or_else(|| {
        let node = register.node.as_ref()?;
        catalog_acl::authorize_node(ctx, &node.node, &node.id).ok()
    }))
}

/// Returns whether a registration creates the node or changes a field that the API can set.
fn changes_node(existing: Option<&Arc<NodeRow>>, requested: &NodeRow) -> bool {
    existing.is_none_or(|existing| {
        let same = NodeRow {
            create_index: requested.create_index,
            modify_index: requested.modify_index,
            coordinate: None,
            client: None,
            ..(**existing).clone()
        };
        same != *requested
    })
}

/// Handles `PUT /v1/catalog/deregister`. Responds with `true` even if the node, service or check does not
/// exist.
pub(crate) async fn deregister(mut ctx: RequestContext) -> Result<Reply, ApiError> {
    ctx.reject_enterprise_params()?;
    let body = ctx.body(BODY_MAX_BYTES).await?;
    let datacenter = &ctx.api.node.identity().datacenter;
    let deregister = request::deregister(&body, datacenter)?;
    let permit = authorize_deregister(&ctx, &deregister)?;
    apply(&ctx, &permit, Command::Deregister(deregister)).await
}

/// Authorizes a deregistration. `service:write` suffices for a service instance and its checks; anything else
/// requires `node:write`.
fn authorize_deregister(ctx: &RequestContext, target: &Deregister) -> Result<Permit, ApiError> {
    ctx.authz().check_token()?;
    let denied = match catalog_acl::authorize_node(ctx, &target.node, "") {
        Ok(permit) => return Ok(permit),
        Err(denied) => denied,
    };
    let view = ctx.api.node.view();
    let unknown = |kind: &str, id: &str| ApiError::internal(format!("Unknown {kind} ID '{id}'"));
    let service = match (&*target.service_id, &*target.check_id) {
        ("", "") => return Err(denied),
        (id, "") => {
            &view
                .service(&target.node, id)
                .ok_or_else(|| unknown("service", id))?
                .service
        }
        (_, id) => {
            &view
                .check(&target.node, id)
                .ok_or_else(|| unknown("check", id))?
                .service_name
        }
    };
    if service.is_empty() {
        return Err(denied);
    }
    ctx.permit(Resource::Service(service))
}

async fn apply(ctx: &RequestContext, permit: &Permit, command: Command) -> Result<Reply, ApiError> {
    ctx.api.node.view().check_copy_limit(&command)?;
    match ctx.api.node.propose(permit, command).await?? {
        Outcome::Failed(error) => Err(error.into()),
        _ => Ok(Reply::bool(true)),
    }
}

/// The query parameters that the catalog and health list endpoints share.
pub(super) struct ListParams {
    options: ReadOptions,
    pub(super) selector: Arc<CatalogFilter>,
    /// Whether a change to a node can change the result, although the list's own index does not cover nodes.
    depends_on_nodes: bool,
    /// Other rows that can change the result, although they wake no query.
    other_input: Option<WatchScope>,
}

/// Selects the rows of a list by `?filter`, `?node-meta`, `?tag` and ACL permissions, and orders them by
/// `?near`.
///
/// As in Consul, `?node-meta` and `?tag` apply before the ACLs, so that only a matching row marks the response as
/// filtered. `?filter` must apply after the ACLs: with its patterns, that flag would spell out a hidden row.
pub(super) struct CatalogFilter {
    filter: Filter,
    meta: Vec<(String, String)>,
    tags: Vec<String>,
    near: Option<String>,
    pub(super) reader: RequestAuthorizer,
    /// Whether nodes and services are returned with their WAN addresses.
    pub(super) is_translated: bool,
}

impl ListParams {
    /// Parses the query parameters.
    ///
    /// # Errors
    ///
    /// Returns 400 or 500 with Consul's text. Errors that Consul detects during the read itself carry the
    /// query metadata headers of a failed read.
    pub(super) fn new(ctx: &RequestContext, fields: &'static [Field]) -> Result<Self, ApiError> {
        Self::parse(ctx, fields, ApiError::with_failed_read_headers)
    }

    /// Like [`Self::new`], but error responses omit query metadata headers such as `X-Consul-KnownLeader`, as
    /// Consul's `/v1/health/service` does.
    ///
    /// # Errors
    ///
    /// Returns 400 or 500 with Consul's text.
    pub(super) fn without_error_headers(
        ctx: &RequestContext,
        fields: &'static [Field],
    ) -> Result<Self, ApiError> {
        Self::parse(ctx, fields, std::convert::identity)
    }

    fn parse(
        ctx: &RequestContext,
        fields: &'static [Field],
        decorate: fn(ApiError) -> ApiError,
    ) -> Result<Self, ApiError> {
        ctx.reject_enterprise_params()?;
        let options = ctx.read_options()?;
        let query = ctx.query();
        let text = |value: Cow<'_, [u8]>| String::from_utf8_lossy(&value).into_owned();
        let filter = Filter::new(
            &query.text("filter").unwrap_or_default(),
            fields,
            Validate::Always,
        )
        .map_err(|error| decorate(error.into()))?;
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
        let selector = CatalogFilter {
            filter,
            meta: meta.collect(),
            tags: query.all("tag").map(text).collect(),
            near,
            reader: ctx.authz().clone(),
            is_translated: ctx.translates_addresses_of(&ctx.api.node.identity().datacenter),
        };
        Ok(Self {
            options,
            selector: Arc::new(selector),
            depends_on_nodes: false,
            other_input: None,
        })
    }

    /// Makes the list ignore `?node-meta`.
    pub(super) fn ignoring_node_meta(mut self) -> Self {
        if let Some(selector) = Arc::get_mut(&mut self.selector) {
            selector.meta.clear();
        }
        self
    }

    /// Makes a list of services or checks watch the nodes too, if `?node-meta` selects its rows. The list
    /// must compute its index with [`Self::index`].
    pub(super) fn joined_with_nodes(mut self) -> Self {
        self.depends_on_nodes = !self.selector.meta.is_empty();
        self
    }

    /// Declares that a change in `scope` can change the result without raising the list's index.
    pub(super) fn also_depending_on(mut self, scope: WatchScope) -> Self {
        self.other_input = Some(scope);
        self
    }

    /// Returns the list's `X-Consul-Index`, given the index of its own rows.
    pub(super) fn index(&self, state: &State, rows_index: u64) -> u64 {
        if self.depends_on_nodes {
            rows_index.max(state.scope_index(WatchScope::Nodes).0)
        } else {
            rows_index
        }
    }

    /// Serves the list, blocking first if the client passed `?index`. The query watches the node or service
    /// `name` in `scope`. For a scope that is a whole table, `name` is empty.
    pub(super) async fn read(
        &self,
        ctx: &RequestContext,
        scope: WatchScope,
        name: &str,
        view: FnView<impl Fn(&State) -> u64, impl Fn(&Arc<State>) -> Reply>,
    ) -> Result<Reply, ApiError> {
        let name = name.to_lowercase();
        let topics = [
            Topic::Row(scope, name.as_bytes()),
            Topic::Row(WatchScope::Nodes, b""),
        ];
        let topics = &topics[..=usize::from(self.depends_on_nodes)];
        let FnView { index, render } = view;
        let view = FnView {
            index: &index,
            render,
        }
        .shared(|state| {
            let other = self.other_input.map_or(0, |scope| state.scope_index(scope).0);
            Sharing::new(ReadScope::Catalog, index(state).max(other))
        });
        let reply = blocking_query::read(ctx, self.options, topics, &view).await?;
        let reply = reply.with_effective_consistency(self.options.effective_consistency());
        Ok(with_cache_headers(ctx, ctx.authz(), reply))
    }
}

impl CatalogFilter {
    /// Returns whether `row` matches `?filter`. The filter was already validated against the row's fields, so
    /// evaluation cannot fail.
    pub(super) fn matches(&self, row: &dyn Row) -> bool {
        self.filter.matches(row).unwrap_or(false)
    }

    pub(super) fn has_meta(&self) -> bool {
        !self.meta.is_empty()
    }

    /// Returns the nodes that pass the first `?node-meta`, ordered by name.
    pub(super) fn candidate_nodes<'a>(
        &'a self,
        state: &'a State,
    ) -> Box<dyn Iterator<Item = &'a Arc<NodeRow>> + Send + 'a> {
        match self.meta.first() {
            Some((key, value)) => state.nodes_with_meta(key, value),
            None => state.nodes(),
        }
    }

    fn meta_matches(&self, node: &NodeRow) -> bool {
        let mut required = self.meta.iter();
        required.all(|(key, value)| node.meta.get(key) == Some(value))
    }

    /// Returns whether `node` passes `?node-meta` and the token may read it.
    pub(super) fn includes_node(&self, node: &NodeRow) -> bool {
        self.meta_matches(node) && self.reader.can_read(Resource::Node(&node.node))
    }

    fn includes_service(&self, service: &ServiceRow) -> bool {
        self.reader.can_read(Resource::Service(&service.service)) && self.matches(service)
    }

    /// Returns the node of a service instance if the instance passes the tag, node metadata and ACL checks.
    /// The caller still applies `?filter`.
    pub(super) fn node_of<'a>(&self, state: &'a State, service: &ServiceRow) -> Option<&'a Arc<NodeRow>> {
        // Tag comparison is case-insensitive.
        let has = |required: &String| service.tags.iter().any(|tag| tag.eq_ignore_ascii_case(required));
        state.node(&service.node).filter(|node| {
            self.tags.iter().all(has)
                && self.includes_node(node)
                && self.reader.can_read(Resource::Service(&service.service))
        })
    }

    /// Returns one item for each iteration over the rows that `?near` ordering needs. Lictor has no network
    /// coordinates, so `?near` only moves the named node first: `Some(true)` selects that node's rows and
    /// `Some(false)` the rest. Without `?near`, a single `None` selects all rows.
    pub(super) fn passes(&self) -> impl Iterator<Item = Option<bool>> + Send + use<> {
        let passes = match self.near {
            Some(_) => [Some(true), Some(false)],
            None => [None; 2],
        };
        passes.into_iter().take(1 + usize::from(self.near.is_some()))
    }

    /// Returns whether the rows of `node` are written in `pass`, one of the iterations from [`Self::passes`]
    /// that put the `?near` node first.
    pub(super) fn is_in_pass(&self, pass: Option<bool>, node: &NodeRow) -> bool {
        pass.is_none_or(|is_near| {
            let near = self.near.as_deref().unwrap_or_default();
            node.node.eq_ignore_ascii_case(near) == is_near
        })
    }
}

/// Encodes the start of a node response, up to and including the bracket that opens `Services`.
fn node_prefix(node: &NodeRow, bracket: u8) -> Vec<u8> {
    let mut head = b"{\"Node\":".to_vec();
    json::push(&mut head, &wire::catalog_json::Node::from_row(node));
    head.extend_from_slice(b",\"Services\":");
    head.push(bracket);
    head
}

/// Appends a `"name":value` member of a JSON object.
fn push_member(out: &mut Vec<u8>, name: &str, value: &impl Serialize) {
    json::push_str(out, name.as_bytes());
    out.push(b':');
    json::push(out, value);
}

fn find_node<'a>(ctx: &RequestContext, state: &'a State, name: &str) -> Option<&'a Arc<NodeRow>> {
    lictor_query::find_node(state, name, &|kind, name| ctx.authz().can_read_named(kind, name))
}

/// Returns the name in the URL path after the route's prefix.
///
/// # Errors
///
/// Returns 400 with the text `missing` if the name is empty, or the error for invalid read options.
pub(super) fn required_name(ctx: &RequestContext, missing: &'static str) -> Result<String, ApiError> {
    match ctx.param_text() {
        name if name.is_empty() => {
            // Validate the query parameters first, so that their errors take precedence over the error for
            // the missing name.
            ctx.reject_enterprise_params()?;
            ctx.read_options()?;
            Err(ApiError::bad_request(missing))
        }
        name => Ok(name.into_owned()),
    }
}
