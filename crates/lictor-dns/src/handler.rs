//! Responds to one DNS query, whichever socket it came from.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use futures_util::TryFutureExt as _;
use futures_util::future::join_all;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::rdata::opt::ClientSubnet;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use lictor_node::Node;
use lictor_proto::v1::{DnsLookup, dns_lookup};
use lictor_telemetry::{LogLimiter, MetricsEncoder};

use crate::cache::LookupCache;
use crate::catalog::{Acl, Catalog, Found, LookupError};
use crate::metrics::{Metrics, STALE_AFTER_MS};
use crate::name::{self, Subject};
use crate::records::RecordBuilder;
use crate::recursor::{Forwarded, Recursors};
use crate::request::{Client, Request};
use crate::response::{Additional, Response};
use crate::settings::{Settings, max_stale_ms};

/// The service under which the servers are registered.
const SERVERS_SERVICE: &str = "consul";
/// Maximum number of CNAME records that are followed in a row, as in Consul.
const CNAME_DEPTH_MAX: usize = 3;
/// Maximum number of host names in SRV records that one query resolves. Clients resolve the others themselves.
const SRV_HOSTS_MAX: usize = 32;

/// The configured domain is not a DNS name.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not a valid DNS domain")]
pub struct InvalidDomain(String);

/// Turns queries into responses. It is shared by all sockets.
pub struct Handler {
    domain: Name,
    alt_domain: Option<Name>,
    settings: ArcSwap<Settings>,
    catalog: Arc<Catalog>,
    cache: LookupCache,
    recursors: Recursors,
    pub(crate) metrics: Metrics,
    failure_log: LogLimiter,
}

/// One query, with the settings that apply to it from start to end.
struct Exchange<'a> {
    handler: &'a Handler,
    settings: &'a Settings,
    request: &'a Request,
}

impl Handler {
    /// Creates the handler for `domain` and `alt_domain`. Without `acl`, queries use no token. A server needs a
    /// handler even without a DNS port, because the handler also serves the lookups of client agents.
    ///
    /// # Errors
    ///
    /// Fails if a domain has an empty label, or is too long.
    pub fn new(
        node: Node,
        acl: Option<Acl>,
        domain: &str,
        alt_domain: Option<&str>,
        settings: Settings,
    ) -> Result<Self, InvalidDomain> {
        let parse = |text: &str| {
            name::absolute(&text.to_ascii_lowercase()).ok_or_else(|| InvalidDomain(text.to_owned()))
        };
        let (metrics, catalog) = (Metrics::default(), Catalog::new(node, acl));
        Ok(Self {
            domain: parse(domain)?,
            alt_domain: alt_domain.map(parse).transpose()?,
            settings: ArcSwap::from_pointee(settings),
            cache: LookupCache::new(catalog.denies_without_server()),
            catalog,
            recursors: Recursors::new(Arc::clone(&metrics.refused)),
            metrics,
            failure_log: LogLimiter::new(1, Duration::from_secs(10)),
        })
    }

    /// Replaces the settings. Later queries use the new ones.
    pub fn set_settings(&self, settings: Settings) {
        self.settings.store(Arc::new(settings));
    }

    /// Adds the DNS metrics to `encoder`.
    pub fn encode_metrics(&self, encoder: &mut MetricsEncoder) {
        self.metrics.encode(encoder, &self.catalog.node.identity().node);
    }

    /// Returns the response to `packet`, or `None` if it must get none. The future is ready at once unless the
    /// query needs a leader, an upstream server, a recursor or a blocking thread. It must be polled within a tokio
    /// runtime.
    pub async fn respond(&self, packet: &[u8], client: Client) -> Option<Vec<u8>> {
        let started = Instant::now();
        let request = match Request::parse(packet, client) {
            Ok(request) => request,
            Err(rejection) => return rejection,
        };
        let settings = self.settings.load_full();
        let exchange = Exchange {
            handler: self,
            settings: &settings,
            request: &request,
        };
        let name = &request.question.name;
        let (response, histogram) = if request.edns.as_ref().is_some_and(|edns| edns.version() != 0) {
            (exchange.error(ResponseCode::BADVERS), None)
        } else if let Some(domain) = self.domain_of(name) {
            let response = exchange.in_domain(domain).await;
            (
                response.encode(&request, &settings),
                Some(&self.metrics.domain_query),
            )
        } else if name::is_reverse(name) {
            (
                Box::pin(exchange.reverse(packet)).await,
                Some(&self.metrics.ptr_query),
            )
        } else if settings.recursors.is_empty() {
            (exchange.error(ResponseCode::Refused), None)
        } else {
            (Box::pin(exchange.forward(packet)).await, None)
        };
        let latency = started.elapsed();
        if let Some(histogram) = histogram {
            histogram.observe(latency);
        }
        tracing::debug!(
            name = name.to_ascii(),
            record_type = %request.question.query_type,
            client = %client.address,
            ?latency,
            "served DNS query"
        );
        response
    }

    /// Returns SERVFAIL for a query that cannot wait, because too many others do.
    pub(crate) fn shed(&self, packet: &[u8], client: Client) -> Option<Vec<u8>> {
        let request = Request::parse(packet, client).ok()?;
        self.metrics
            .refused
            .record(client.address, "queries that wait for a server or a recursor");
        Response::with_code(ResponseCode::ServFail).encode(&request, &self.settings.load())
    }

    /// Returns the longest configured domain that contains `name`.
    fn domain_of(&self, name: &Name) -> Option<&Name> {
        let domains = std::iter::once(&self.domain).chain(&self.alt_domain);
        domains
            .filter(|domain| domain.zone_of(name))
            .max_by_key(|domain| domain.len())
    }

    fn log_failure(&self, request: &Request, error: &dyn std::fmt::Display) {
        if let Some(suppressed) = self.failure_log.try_acquire(Instant::now()) {
            tracing::warn!(name = request.question.name.to_ascii(), %error, suppressed, "failed to resolve DNS query");
        }
    }
}

impl Exchange<'_> {
    /// Responds to a query in the cluster's domain.
    async fn in_domain(&self, domain: &Name) -> Response {
        let question = &self.request.question;
        if matches!(question.query_type, RecordType::AXFR | RecordType::IXFR) {
            return Response::with_code(ResponseCode::NotImp);
        }
        let builder = self.builder(&question.name, question.query_type, domain);
        let mut response = match self.records(&builder).await {
            Ok(response) => response,
            Err(error) => {
                self.handler.log_failure(self.request, &error);
                return Response::with_code(ResponseCode::ServFail);
            }
        };
        if response.code == ResponseCode::NXDomain
            && Subject::is_srv_parent(&question.name, domain, question.query_type, builder.datacenter)
            && match Subject::parse(&question.name, domain, RecordType::SRV, builder.datacenter) {
                Subject::Foreign(datacenter, _) => self.is_known(&datacenter).await,
                _ => true,
            }
        {
            response.code = ResponseCode::NoError;
        }
        response.is_authoritative = true;
        match (
            response.answers.first().map(Record::record_type),
            question.query_type,
        ) {
            (None, _) => response.authorities.extend(builder.soa()),
            (Some(RecordType::CNAME), RecordType::A | RecordType::AAAA | RecordType::ANY) => {
                let chain = Box::pin(self.follow(&response.answers[0], question.query_type)).await;
                response.answers.splice(1..1, chain);
            }
            (Some(RecordType::SRV), _) => Box::pin(self.resolve_srv_hosts(&mut response)).await,
            _ => {}
        }
        response
    }

    /// Returns the records of a name in the cluster's domain, without following host names.
    async fn records(&self, builder: &RecordBuilder<'_>) -> Result<Response, LookupError> {
        let (datacenter, subject) = Subject::parse(
            builder.owner,
            builder.domain,
            builder.record_type,
            builder.datacenter,
        )
        .split();
        let lookup_of = |subject| DnsLookup {
            datacenter: datacenter.clone(),
            ..lookup_of(subject)
        };
        let service = |name, tag| DnsLookup {
            tag,
            only_passing: self.settings.only_passing,
            ..lookup_of(dns_lookup::Subject::Service(name))
        };
        Ok(match subject {
            Subject::Service { name, tag } => {
                let found = self.lookup(service(name, tag)).await?;
                builder.located(&found).service(&found)
            }
            Subject::Node(name) => {
                let found = self.lookup(lookup_of(dns_lookup::Subject::Node(name))).await?;
                builder.located(&found).node(&found)
            }
            Subject::PreparedQuery(name) => {
                let source = self
                    .request
                    .subnet()
                    .map_or(self.request.client.address, ClientSubnet::addr);
                let lookup = DnsLookup {
                    source_address: source.to_canonical().to_string(),
                    ..lookup_of(dns_lookup::Subject::PreparedQuery(name))
                };
                let found = self.lookup(lookup).await?;
                let mut response = builder.located(&found).service(&found);
                response.is_client_specific = response.code == ResponseCode::NoError;
                response
            }
            Subject::Address(ip) => builder.literal_address(ip),
            Subject::Apex if matches!(builder.record_type, RecordType::SOA | RecordType::NS) => {
                match self
                    .lookup(service(SERVERS_SERVICE.to_owned(), String::new()))
                    .await
                {
                    Ok(servers) => builder.apex(&servers),
                    // The SOA record itself needs no lookup.
                    Err(_) if builder.record_type == RecordType::SOA => builder.apex(&Found::default()),
                    Err(error) => return Err(error),
                }
            }
            Subject::Parent if !datacenter.is_empty() && !self.is_known(&datacenter).await => {
                Response::with_code(ResponseCode::NXDomain)
            }
            Subject::Apex | Subject::Parent => Response::default(),
            Subject::Unknown | Subject::Foreign(..) => Response::with_code(ResponseCode::NXDomain),
        })
    }

    /// Returns whether another datacenter of this name may exist. It makes a trial lookup there: for an unknown
    /// datacenter, that succeeds with no datacenter in its result. After an error, the datacenter may exist.
    async fn is_known(&self, datacenter: &str) -> bool {
        let lookup = DnsLookup {
            datacenter: datacenter.to_owned(),
            ..lookup_of(dns_lookup::Subject::Service(String::new()))
        };
        !Box::pin(self.lookup(lookup))
            .await
            .is_ok_and(|found| found.datacenter.is_none())
    }

    /// Adds the addresses of the SRV targets that are host names.
    async fn resolve_srv_hosts(&self, response: &mut Response) {
        let mut has_address = vec![false; response.answers.len()];
        for additional in &response.additionals {
            if let Some(answer) = additional
                .answer
                .filter(|_| additional.record.record_type().is_ip_addr())
            {
                has_address[answer] = true;
            }
        }
        let unresolved = (response.answers.iter().enumerate()).filter(|(at, _)| !has_address[*at]);
        let chains = (unresolved.take(SRV_HOSTS_MAX))
            .map(|(at, srv)| async move { (at, self.follow(srv, RecordType::ANY).await) });
        for (at, chain) in join_all(chains.collect::<Vec<_>>()).await {
            for record in chain {
                if !response.additionals.iter().any(|other| other.record == record) {
                    let answer = Some(at);
                    response.additionals.push(Additional { record, answer });
                }
            }
        }
    }

    /// Returns the CNAME and address records to which the target of `from` leads, all with the TTL of `from`.
    async fn follow(&self, from: &Record, record_type: RecordType) -> Vec<Record> {
        let mut chain: Vec<Record> = Vec::new();
        for _ in 0..CNAME_DEPTH_MAX {
            let target = match &chain.last().unwrap_or(from).data {
                RData::CNAME(cname) => cname.0.clone(),
                RData::SRV(srv) => srv.target.clone(),
                _ => break,
            };
            if chain.iter().chain([from]).any(|record| record.name == target) {
                break;
            }
            let is_wanted = |record: &Record| match record.record_type() {
                RecordType::CNAME => true,
                other => other.is_ip_addr() && [other, RecordType::ANY].contains(&record_type),
            };
            let Some(domain) = self.handler.domain_of(&target) else {
                // Many recursors refuse ANY (RFC 8482).
                let asked = if record_type == RecordType::ANY {
                    RecordType::A
                } else {
                    record_type
                };
                let answers = self
                    .handler
                    .recursors
                    .resolve(target, asked, self.request.client.address, self.settings)
                    .await;
                chain.extend(answers.into_iter().filter(is_wanted));
                break;
            };
            let response = self.records(&self.builder(&target, record_type, domain)).await;
            let len = chain.len();
            chain.extend(response.unwrap_or_default().answers.into_iter().filter(is_wanted));
            if chain.len() == len {
                break;
            }
        }
        for record in &mut chain {
            record.ttl = from.ttl;
        }
        chain
    }

    /// Responds to a query in `in-addr.arpa` or `ip6.arpa`.
    async fn reverse(&self, packet: &[u8]) -> Option<Vec<u8>> {
        let question = &self.request.question;
        let network = question.name.parse_arpa_name().ok();
        let address = network.filter(|network| network.prefix_len() == network.max_prefix_len());
        let found = match address {
            Some(address) => {
                self.lookup(lookup_of(dns_lookup::Subject::Address(
                    address.addr().to_string(),
                )))
                .await
            }
            None => Ok(Arc::default()),
        };
        let builder = self.builder(&question.name, question.query_type, &self.handler.domain);
        let pointer = found.map(|found| builder.pointer(found.instances.first()?));
        let mut response = Response::default();
        match pointer {
            Ok(Some(pointer)) if matches!(question.query_type, RecordType::PTR | RecordType::ANY) => {
                response.answers.push(pointer);
            }
            Ok(Some(_)) => {}
            _ if !self.settings.recursors.is_empty() => return self.forward(packet).await,
            // The name of a network has the names of its addresses below it.
            Ok(None) if network.is_some() && address.is_none() => {}
            // The address is not this agent's to deny. After SERVFAIL, a stub resolver asks its next server.
            Ok(None) => return self.error(ResponseCode::ServFail),
            Err(error) => {
                self.handler.log_failure(self.request, &error);
                return self.error(ResponseCode::ServFail);
            }
        }
        response.is_authoritative = true;
        response.encode(self.request, self.settings)
    }

    async fn forward(&self, packet: &[u8]) -> Option<Vec<u8>> {
        let query = Forwarded {
            packet,
            question: &self.request.question,
            client: self.request.client.address,
            transport: self.request.client.transport,
            response_max_bytes: self.request.response_max_bytes(),
        };
        let response = self.handler.recursors.forward(query, self.settings).await;
        response.or_else(|| self.error(ResponseCode::ServFail))
    }

    /// Executes a lookup with this agent's token and consistency settings.
    async fn lookup(&self, mut lookup: DnsLookup) -> Result<Arc<Found>, LookupError> {
        let Handler {
            catalog,
            cache,
            metrics,
            ..
        } = self.handler;
        lookup.token = catalog.token();
        lookup.max_stale_ms = max_stale_ms(self.settings);
        let count_refusal = |error: &LookupError| {
            if matches!(error, LookupError::Busy) {
                metrics
                    .refused
                    .record(self.request.client.address, "lookups in flight");
            }
        };
        let execute = || Box::pin(catalog.lookup(&lookup).inspect_err(count_refusal));
        if lookup.max_stale_ms.is_none() {
            return execute().await.map(Arc::new);
        }
        let found = cache
            .get(&lookup, catalog.state_version(), self.settings, execute)
            .await?;
        if found.last_contact_ms > STALE_AFTER_MS {
            metrics.stale_queries.inc();
        }
        Ok(found)
    }

    fn builder<'b>(
        &'b self,
        owner: &'b Name,
        record_type: RecordType,
        domain: &'b Name,
    ) -> RecordBuilder<'b> {
        RecordBuilder {
            owner,
            record_type,
            domain,
            datacenter: &self.handler.catalog.node.identity().datacenter,
            is_translated: false,
            settings: self.settings,
            answers_max: self.request.answers_max(self.settings),
        }
    }

    fn error(&self, code: ResponseCode) -> Option<Vec<u8>> {
        Response::with_code(code).encode(self.request, self.settings)
    }
}

fn lookup_of(subject: dns_lookup::Subject) -> DnsLookup {
    DnsLookup {
        subject: Some(subject),
        ..DnsLookup::default()
    }
}
