//! The names below the domain, and their records. The names are those of Consul.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use folkmoot_node::Error;
use folkmoot_node::Instances;
use hickory_proto::op::{Query, ResponseCode};
use hickory_proto::rr::rdata::{CNAME, SOA, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use rand::seq::SliceRandom;

use crate::consul::DATACENTER;

/// A cached answer would outlive a failed instance.
const TTL: u32 = 0;
/// No record is smaller: a pointer to its name, 10 fixed bytes, and an IPv4 address.
const RECORD_BYTES_MIN: usize = 16;
/// Leaves room for a tag and a service in a name of 255 bytes.
const DOMAIN_BYTES_MAX: usize = 100;

/// The domain of all names that the DNS server answers. The default is `folkmoot`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsDomain(Name);

impl Default for DnsDomain {
    fn default() -> Self {
        "folkmoot".parse().expect("the default is a valid domain")
    }
}

impl FromStr for DnsDomain {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_plain = text.bytes().all(|b| b.is_ascii_alphanumeric() || b".-".contains(&b));
        let name = absolute(text).filter(|_| is_plain && text.len() <= DOMAIN_BYTES_MAX);
        name.map(Self).ok_or_else(|| {
            format!("`{text}` is not a domain: write it like fleet.internal, in at most {DOMAIN_BYTES_MAX} bytes")
        })
    }
}

impl fmt::Display for DnsDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.to_ascii().trim_end_matches('.'))
    }
}

pub(super) struct Zone {
    pub instances: Instances,
    pub domain: DnsDomain,
}

pub(super) struct Found {
    pub code: ResponseCode,
    pub answers: Vec<Record>,
    pub additionals: Vec<Record>,
}

impl Found {
    pub fn empty(code: ResponseCode) -> Self {
        Self { code, answers: Vec::new(), additionals: Vec::new() }
    }

    fn of(answers: Vec<Record>) -> Self {
        Self { answers, ..Self::empty(ResponseCode::NoError) }
    }
}

impl Zone {
    /// Stops when it has more records than fit into `bytes_max`.
    pub fn find(&self, query: &Query, bytes_max: usize) -> Found {
        let is_transfer = matches!(query.query_type, RecordType::AXFR | RecordType::IXFR);
        let is_internet = matches!(query.query_class, DNSClass::IN | DNSClass::ANY);
        if is_transfer || !is_internet || !self.domain.0.zone_of(&query.name) {
            return Found::empty(ResponseCode::Refused);
        }
        let own = query.name.iter().take(query.name.iter().count() - self.domain.0.iter().count());
        let labels: Vec<String> = own.map(|label| String::from_utf8_lossy(label).to_ascii_lowercase()).collect();
        let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
        match self.lookup(&labels, query, bytes_max / RECORD_BYTES_MIN) {
            Ok(found) => found.unwrap_or(Found::empty(ResponseCode::NXDomain)),
            Err(_) => Found::empty(ResponseCode::ServFail),
        }
    }

    /// Its last number is the time for which resolvers keep a negative answer (RFC 2308).
    pub fn soa(&self) -> Record {
        let domain = || self.domain.0.clone();
        Record::from_rdata(domain(), TTL, RData::SOA(SOA::new(domain(), domain(), 1, 3_600, 600, 86_400, TTL)))
    }

    /// Returns `None` if the name does not exist.
    fn lookup(&self, labels: &[&str], query: &Query, most: usize) -> Result<Option<Found>, Error> {
        Ok(match *labels.strip_suffix(&[DATACENTER]).unwrap_or(labels) {
            [] if labels.is_empty() && query.query_type == RecordType::SOA => Some(Found::of(vec![self.soa()])),
            // NXDOMAIN would tell a resolver that no name below exists (RFC 8020).
            [] | ["service" | "node" | "addr"] => Some(Found::of(Vec::new())),
            [tag] | [tag, "service"] if tag.starts_with('_') => Some(Found::of(Vec::new())),
            [name, tag] | [name, tag, "service"] if name.starts_with('_') && tag.starts_with('_') => {
                let tag = Some(&tag[1..]).filter(|tag| !["tcp", "udp"].contains(tag));
                self.service(&name[1..], tag, query, most)?
            }
            [name, "service"] => self.service(name, None, query, most)?,
            [ref tag @ .., name, "service"] => self.service(name, Some(&tag.join(".")), query, most)?,
            [ref name @ .., "node"] => {
                let name = name.join(".");
                let hosts = self.instances.hosts()?;
                let host = hosts.iter().find(|host| host.name.eq_ignore_ascii_case(&name));
                host.map(|host| addresses(&[&host.address], query, most))
            }
            [hex, "addr"] => decode(hex).map(|ip| addresses(&[&ip.to_string()], query, most)),
            _ => None,
        })
    }

    fn service(&self, name: &str, tag: Option<&str>, query: &Query, most: usize) -> Result<Option<Found>, Error> {
        let listed = self.instances.list(Some(name), tag.as_slice())?;
        let mut available: Vec<_> = listed.iter().filter(|it| it.available).collect();
        // Most clients take the first record.
        available.shuffle(&mut rand::rng());
        Ok((!available.is_empty()).then(|| match query.query_type {
            RecordType::SRV => {
                let endpoints =
                    available.iter().map(|it| (it.address(), it.instance.spec.port)).filter(|(_, port)| *port != 0);
                self.servers(distinct(endpoints).take(most), query)
            }
            _ => addresses(&Vec::from_iter(available.iter().map(|it| it.address())), query, most),
        }))
    }

    fn servers<'a>(&self, endpoints: impl Iterator<Item = (&'a str, u16)>, query: &Query) -> Found {
        let mut found = Found::of(Vec::new());
        let mut seen = BTreeSet::new();
        for (host, port) in endpoints {
            let ip = host.parse::<IpAddr>().ok();
            let Some(target) = ip.map_or_else(|| absolute(host), |ip| self.name_of(ip)) else { continue };
            let new = ip.filter(|ip| seen.insert(*ip));
            found.additionals.extend(new.map(|ip| Record::from_rdata(target.clone(), TTL, RData::from(ip))));
            found.answers.push(Record::from_rdata(query.name.clone(), TTL, RData::SRV(SRV::new(1, 1, port, target))));
        }
        found
    }

    /// The target of an SRV record must be a name. This one contains its address.
    fn name_of(&self, ip: IpAddr) -> Option<Name> {
        let hex = match ip {
            IpAddr::V4(ip) => hex::encode(ip.octets()),
            IpAddr::V6(ip) => hex::encode(ip.octets()),
        };
        Name::from_labels([hex.as_bytes(), b"addr"].into_iter().chain(self.domain.0.iter())).ok()
    }
}

fn addresses(hosts: &[&str], query: &Query, most: usize) -> Found {
    let record = |data| Record::from_rdata(query.name.clone(), TTL, data);
    let mut ips = distinct(hosts.iter()).filter_map(|host| host.parse::<IpAddr>().ok()).peekable();
    // An alias must be the only record of its name.
    if ips.peek().is_none() {
        let alias = hosts.first().and_then(|host| absolute(host));
        return Found::of(Vec::from_iter(alias.map(|alias| record(RData::CNAME(CNAME(alias))))));
    }
    let is_wanted = |data: &RData| [RecordType::ANY, data.record_type()].contains(&query.query_type);
    Found::of(ips.map(RData::from).filter(is_wanted).take(most).map(record).collect())
}

fn distinct<T: Ord + Copy>(items: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
    let mut seen = BTreeSet::new();
    items.filter(move |item| seen.insert(*item))
}

fn decode(hex: &str) -> Option<IpAddr> {
    let bytes = hex::decode(hex).ok()?;
    <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from).or(<[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from)).ok()
}

fn absolute(host: &str) -> Option<Name> {
    Name::from_labels(host.strip_suffix('.').unwrap_or(host).split('.').map(str::as_bytes)).ok()
}
