//! Geospatial indexes: `GEOADD GEODIST GEOHASH GEOPOS GEOSEARCH GEOSEARCHSTORE`, and the older `GEORADIUS`,
//! `GEORADIUSBYMEMBER` with their `_RO` forms.
//!
//! An index is a sorted set whose scores are places ([`mod@geohash`]). A search visits the members of at
//! most nine ranges of scores, so its cost follows the area that it covers.

pub(crate) mod geohash;
mod polygon;

use super::zset::{self, ZaddOptions, zset_range};
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::layout::collection::Collection;
use crate::layout::keys;
use crate::layout::value::ValueKind;
use crate::number::{integer, parse_int};
use crate::reply::{self, ReplyWriter};
use crate::{continue_if, float};
use bytes::Bytes;
use geohash::{GeoPoint, GeoShape};
use polygon::Polygon;
use rangekv_model::eval::{Txn, View};
use std::ops::Range;

/// To test a place against so many vertices takes as long as a step.
const VERTICES_PER_STEP: u64 = 256;

/// Meters in the unit that an argument names.
fn unit(text: &[u8]) -> CommandResult<f64> {
    match &text.to_ascii_lowercase()[..] {
        b"m" => Ok(1.0),
        b"km" => Ok(1000.0),
        b"ft" => Ok(0.3048),
        b"mi" => Ok(1609.34),
        _ => Err(CommandError::Of(
            "ERR unsupported unit provided. please use M, KM, FT, MI",
        )),
    }
}

/// The place that two arguments name.
fn place(longitude: &[u8], latitude: &[u8]) -> CommandResult<GeoPoint> {
    let number = |text| float::parse(text).ok_or(CommandError::NotFloat);
    let (longitude, latitude) = (number(longitude)?, number(latitude)?);
    let outside = || format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}");
    GeoPoint::new(longitude, latitude).ok_or_else(|| CommandError::Text(outside()))
}

/// `GEOADD key [NX | XX] [CH] longitude latitude member …`.
pub(crate) fn geoadd(call: &mut CommandCall) -> CommandResult {
    let mut options = ZaddOptions::default();
    let mut at = 2;
    while let Some(option) = call.args.get(at) {
        match &option.to_ascii_lowercase()[..] {
            b"nx" => options.absent = true,
            b"xx" => options.present = true,
            b"ch" => options.changed = true,
            _ => break,
        }
        at += 1;
    }
    let members = &call.args[at..];
    let contradictory = options.absent && options.present;
    if members.is_empty() || !members.len().is_multiple_of(3) || contradictory {
        return Err(CommandError::Syntax);
    }
    let members = members.as_chunks().0.iter();
    let scored = members.map(|[x, y, name]| Ok((place(x, y)?.score(), name)));
    let scored = scored.collect::<CommandResult<Vec<_>>>()?;
    zset::add(call, options, &scored)
}

/// Where a member lies.
fn place_of(set: &Collection, view: &dyn View, member: &[u8]) -> Option<GeoPoint> {
    zset::score(set, view, member).map(GeoPoint::of_score)
}

/// `GEODIST key member member [M | KM | FT | MI]`.
pub(crate) fn geodist(call: &mut CommandCall) -> CommandResult {
    let meters = match &call.args[4..] {
        [] => 1.0,
        [text] => unit(text)?,
        _ => return Err(CommandError::Syntax),
    };
    let set = zset::open(call)?;
    let places = set.and_then(|set| {
        let place = |at: usize| place_of(&set, &*call.txn, &call.args[at]);
        place(2).zip(place(3))
    });
    Ok(match places {
        Some((one, other)) => reply::bulk(distance_text(one.distance(other) / meters).as_bytes()),
        None => reply::nil(call.protocol),
    })
}

/// A distance with four decimals.
fn distance_text(distance: f64) -> String {
    const SCALE: f64 = 10_000.0;
    let scaled = (distance * SCALE).round_ties_even() as u64;
    format!("{}.{:04}", scaled / SCALE as u64, scaled % SCALE as u64)
}

/// `GEOHASH key member …`.
pub(crate) fn geohash(call: &mut CommandCall) -> CommandResult {
    of_members(call, |reply, place| {
        reply.bulk_or_nil(place.map(GeoPoint::geohash))
    })
}

/// `GEOPOS key member …`.
pub(crate) fn geopos(call: &mut CommandCall) -> CommandResult {
    of_members(call, |reply, place| match place {
        Some(place) => push_place(reply, place),
        None => reply.nil_array(),
    })
}

fn of_members(
    call: &mut CommandCall,
    push: fn(&mut ReplyWriter, Option<GeoPoint>) -> &mut ReplyWriter,
) -> CommandResult {
    let set = zset::open(call)?;
    let place = |member: &Bytes| place_of(set.as_ref()?, &*call.txn, member);
    let places = call.args[2..].iter().map(place);
    Ok(reply::array_of(call.protocol, places, push))
}

fn push_place(reply: &mut ReplyWriter, place: GeoPoint) -> &mut ReplyWriter {
    reply.array(2).double(place.longitude);
    reply.double(place.latitude)
}

/// The commands that search. They read the same options, but not all of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GeoSearchKind {
    /// `GEOSEARCH key …`.
    Answered,
    /// `GEOSEARCHSTORE destination key …`.
    Stored,
    /// `GEORADIUS key longitude latitude radius unit …`. The flag says whether it may store.
    AroundPlace(bool),
    /// `GEORADIUSBYMEMBER key member radius unit …`. Likewise.
    AroundMember(bool),
}

impl GeoSearchKind {
    /// Index of the first option.
    fn options_at(self) -> usize {
        match self {
            GeoSearchKind::Answered => 2,
            GeoSearchKind::Stored => 3,
            GeoSearchKind::AroundPlace(_) => 6,
            GeoSearchKind::AroundMember(_) => 5,
        }
    }

    /// Whether the options say where to search.
    fn is_new(self) -> bool {
        matches!(self, GeoSearchKind::Answered | GeoSearchKind::Stored)
    }

    fn may_name_destination(self) -> bool {
        matches!(self, Self::AroundPlace(true) | Self::AroundMember(true))
    }
}

/// Where the destination of a `GEORADIUS` or `GEORADIUSBYMEMBER` stands among its arguments, if it has one.
pub(crate) fn destination_at(args: &[Bytes]) -> Option<usize> {
    let by_member = args[0].len() > "georadius".len();
    let mut at = GeoSearchKind::AroundPlace(true).options_at() - usize::from(by_member);
    let mut found = None;
    while let Some(option) = args.get(at) {
        at += match &option.to_ascii_lowercase()[..] {
            b"store" | b"storedist" if at + 1 < args.len() => {
                found = Some(at + 1);
                2
            }
            b"count" => 2,
            _ => 1,
        };
    }
    found
}

/// The center of a search.
#[derive(Clone, Copy, PartialEq, Debug)]
enum GeoSearchCenter {
    Place(GeoPoint),
    /// A member. Its place is not known if there is no index.
    Member(Option<GeoPoint>),
}

/// The area of a search, and the options of its reply.
#[derive(Default)]
struct GeoQuery {
    middle: Option<GeoSearchCenter>,
    shape: Option<GeoShape>,
    /// In the place of the middle and the shape.
    polygon: Option<Polygon>,
    /// The unit of all distances, in meters.
    unit: f64,
    with_distance: bool,
    with_hash: bool,
    with_place: bool,
    /// The nearest members first, or the farthest.
    ascending: Option<bool>,
    count: usize,
    /// Any members will do if there are more than `count`.
    any: bool,
    destination_at: Option<usize>,
    /// The scores of the result are distances.
    stores_distance: bool,
}

struct GeoMatch {
    member: Bytes,
    score: f64,
    place: GeoPoint,
    /// In meters.
    distance: f64,
}

impl GeoQuery {
    /// Parses the arguments of a command on `set`.
    fn parse(
        call: &CommandCall,
        form: GeoSearchKind,
        set: Option<&Collection>,
    ) -> CommandResult<Self> {
        let args = call.args;
        let mut query = GeoQuery::default();
        match form {
            GeoSearchKind::AroundPlace(_) => {
                query.middle = Some(GeoSearchCenter::Place(place(&args[2], &args[3])?));
                query.set_radius(&args[4], &args[5])?;
            }
            // Without an index, Redis does not look at the radius.
            GeoSearchKind::AroundMember(_) if set.is_some() => {
                query.middle = Some(member(call, set, &args[2])?);
                query.set_radius(&args[3], &args[4])?;
            }
            GeoSearchKind::Stored => query.destination_at = Some(1),
            _ => {}
        }
        let mut rest = &args[form.options_at().min(args.len())..];
        while let [option, after @ ..] = rest {
            let takes_shape = form.is_new() && query.polygon.is_none();
            rest = after;
            match (&option.to_ascii_lowercase()[..], after) {
                (b"withdist", _) => query.with_distance = true,
                (b"withhash", _) => query.with_hash = true,
                (b"withcoord", _) => query.with_place = true,
                (b"any", _) => query.any = true,
                (b"asc", _) => query.ascending = Some(true),
                (b"desc", _) => query.ascending = Some(false),
                (b"count", [count, ..]) => {
                    let count = usize::try_from(integer(count)?).unwrap_or(0);
                    if count == 0 {
                        return Err(CommandError::Of("ERR COUNT must be > 0"));
                    }
                    query.count = count;
                    rest = &after[1..];
                }
                (store @ (b"store" | b"storedist"), [_, ..]) if form.may_name_destination() => {
                    query.destination_at = Some(args.len() - after.len());
                    query.stores_distance = store.len() > "store".len();
                    rest = &after[1..];
                }
                (b"storedist", _) if form == GeoSearchKind::Stored => query.stores_distance = true,
                (b"frommember", [name, ..])
                    if takes_shape && !matches!(query.middle, Some(GeoSearchCenter::Place(_))) =>
                {
                    query.middle = Some(member(call, set, name)?);
                    rest = &after[1..];
                }
                (b"fromlonlat", [longitude, latitude, ..])
                    if takes_shape && !matches!(query.middle, Some(GeoSearchCenter::Member(_))) =>
                {
                    query.middle = Some(GeoSearchCenter::Place(place(longitude, latitude)?));
                    rest = &after[2..];
                }
                (b"byradius", [radius, unit, ..])
                    if takes_shape && !matches!(query.shape, Some(GeoShape::Box { .. })) =>
                {
                    query.set_radius(radius, unit)?;
                    rest = &after[2..];
                }
                (b"bybox", [width, height, unit, ..])
                    if takes_shape && !matches!(query.shape, Some(GeoShape::Circle { .. })) =>
                {
                    query.set_box(width, height, unit)?;
                    rest = &after[3..];
                }
                (b"bypolygon", [_, _, ..])
                    if form.is_new() && query.middle.is_none() && query.shape.is_none() =>
                {
                    rest = &after[query.set_polygon(after)?..];
                }
                _ => return Err(CommandError::Syntax),
            }
        }
        query.check(call, form)?;
        Ok(query)
    }

    fn set_radius(&mut self, radius: &[u8], of: &[u8]) -> CommandResult<()> {
        let radius = float::parse(radius).ok_or(CommandError::Of("ERR need numeric radius"))?;
        if radius < 0.0 {
            return Err(CommandError::Of("ERR radius cannot be negative"));
        }
        self.unit = unit(of)?;
        let radius = radius * self.unit;
        self.shape = Some(GeoShape::Circle { radius });
        Ok(())
    }

    fn set_box(&mut self, width: &[u8], height: &[u8], of: &[u8]) -> CommandResult<()> {
        let width = float::parse(width).ok_or(CommandError::Of("ERR need numeric width"))?;
        let height = float::parse(height).ok_or(CommandError::Of("ERR need numeric height"))?;
        if width < 0.0 || height < 0.0 {
            return Err(CommandError::Of("ERR height or width cannot be negative"));
        }
        self.unit = unit(of)?;
        let (width, height) = (width * self.unit, height * self.unit);
        self.shape = Some(GeoShape::Box { width, height });
        Ok(())
    }

    /// Reads `count longitude latitude …`; returns the number of these arguments.
    fn set_polygon(&mut self, args: &[Bytes]) -> CommandResult<usize> {
        let count =
            parse_int(&args[0]).ok_or(CommandError::Of("ERR invalid number of vertices"))?;
        let pairs = args[1..].as_chunks::<2>().0.iter();
        if !(3..=pairs.len() as i64).contains(&count) {
            let error = "ERR GEOSEARCH BYPOLYGON must have at least 3 vertices";
            return Err(CommandError::Of(error));
        }
        let vertices = pairs.take(count as usize).map(|p| place(&p[0], &p[1]));
        self.polygon = Some(Polygon(vertices.collect::<Result<_, _>>()?));
        self.unit = 1.0;
        Ok(1 + 2 * count as usize)
    }

    /// Refuses options that are missing, or contradict each other.
    fn check(&self, call: &CommandCall, form: GeoSearchKind) -> CommandResult<()> {
        if self.destination_at.is_some()
            && (self.with_distance || self.with_hash || self.with_place)
        {
            return Err(CommandError::Of(match form {
                GeoSearchKind::Stored => {
                    "ERR GEOSEARCHSTORE is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
                }
                _ => {
                    "ERR STORE option in GEORADIUS is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
                }
            }));
        }
        for (is_missing, options) in [
            (self.middle.is_none(), "FROMMEMBER or FROMLONLAT"),
            (self.shape.is_none(), "BYRADIUS and BYBOX"),
        ] {
            if is_missing && form.is_new() && self.polygon.is_none() {
                let command = crate::error::printable(&call.args[0]);
                let text = format!("ERR exactly one of {options} can be specified for {command}");
                return Err(CommandError::Text(text));
            }
        }
        if self.any && self.count == 0 {
            return Err(CommandError::Of(
                "ERR the ANY argument requires COUNT argument",
            ));
        }
        Ok(())
    }

    /// The members that the shape covers, in the order of the reply.
    fn find(&self, set: &Collection, txn: &Txn<'_>) -> Vec<GeoMatch> {
        match (&self.polygon, self.shape, self.middle) {
            (Some(polygon), ..) => {
                let middle = polygon.middle();
                self.find_in(set, txn, polygon.scores(), &|place| {
                    txn.spend(polygon.0.len() as u64 / VERTICES_PER_STEP);
                    polygon.covers(place).then(|| middle.distance(place))
                })
            }
            (
                _,
                Some(shape),
                Some(GeoSearchCenter::Place(middle) | GeoSearchCenter::Member(Some(middle))),
            ) => {
                let within = |place| shape.distance_within(middle, place);
                self.find_in(set, txn, shape.scores(middle), &within)
            }
            _ => Vec::new(),
        }
    }

    /// Searches these ranges of scores. `within` gives the distance of a place if the shape covers it.
    fn find_in(
        &self,
        set: &Collection,
        view: &dyn View,
        ranges: Vec<Range<f64>>,
        within: &dyn Fn(GeoPoint) -> Option<f64>,
    ) -> Vec<GeoMatch> {
        let most = if self.any { self.count } else { usize::MAX };
        let mut found: Vec<GeoMatch> = Vec::new();
        for scores in ranges {
            if found.len() >= most {
                break;
            }
            let [from, to] = [scores.start, scores.end].map(keys::score_bytes);
            zset::visit(set, view, (&from, &to), false, &mut |member, score| {
                let place = GeoPoint::of_score(score);
                if let Some(distance) = within(place) {
                    let member = Bytes::copy_from_slice(member);
                    found.push(GeoMatch {
                        member,
                        score,
                        place,
                        distance,
                    });
                }
                continue_if(found.len() < most)
            });
        }
        // The nearest are wanted, unless the command says otherwise.
        let by_default = (self.count > 0 && !self.any).then_some(true);
        match self.ascending.or(by_default) {
            Some(true) => found.sort_by(|a, b| a.distance.total_cmp(&b.distance)),
            Some(false) => found.sort_by(|a, b| b.distance.total_cmp(&a.distance)),
            None => {}
        }
        if self.count > 0 {
            found.truncate(self.count);
        }
        found
    }

    fn reply(&self, call: &CommandCall, found: &[GeoMatch]) -> Bytes {
        let more = [self.with_distance, self.with_hash, self.with_place];
        let more = more.into_iter().filter(|with| *with).count();
        let mut reply = ReplyWriter::new(call.protocol);
        reply.array(found.len());
        for one in found {
            if more > 0 {
                reply.array(1 + more);
            }
            reply.bulk(&one.member);
            if self.with_distance {
                reply.bulk(distance_text(one.distance / self.unit).as_bytes());
            }
            if self.with_hash {
                reply.int(one.score as i64);
            }
            if self.with_place {
                push_place(&mut reply, one.place);
            }
        }
        reply.finish()
    }
}

/// The place of a member that a search begins from.
fn member(
    call: &CommandCall,
    set: Option<&Collection>,
    name: &[u8],
) -> CommandResult<GeoSearchCenter> {
    let Some(set) = set else {
        return Ok(GeoSearchCenter::Member(None));
    };
    let place = place_of(set, &*call.txn, name).ok_or(CommandError::Of(
        "ERR could not decode requested zset member",
    ))?;
    Ok(GeoSearchCenter::Member(Some(place)))
}

/// Evaluates a command that searches.
pub(crate) fn search(call: &mut CommandCall, form: GeoSearchKind) -> CommandResult {
    let source_at = if form == GeoSearchKind::Stored { 2 } else { 1 };
    let set = call.open_at(source_at, ValueKind::SortedSet)?;
    let query = GeoQuery::parse(call, form, set.as_ref())?;
    let found = set.map_or_default(|set| query.find(&set, call.txn));
    let Some(at) = query.destination_at else {
        return Ok(query.reply(call, &found));
    };
    let score = |one: &GeoMatch| {
        if query.stores_distance {
            one.distance / query.unit
        } else {
            one.score
        }
    };
    let members = Vec::from_iter(found.iter().map(|one| (one.member.clone(), score(one))));
    let destination = call.key(at);
    let event = match form {
        GeoSearchKind::Stored => "geosearchstore",
        _ => "georadiusstore",
    };
    Ok(zset_range::store(call, &destination, &members, event))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Keyspace;

    /// The expected replies are those of Redis 7.2.
    #[test]
    fn replies_are_those_of_redis() {
        let mut keyspace = Keyspace::new();
        keyspace.run("SADD set x");
        for (line, expected) in [
            (
                "GEOADD g 13.361389 38.115556 Palermo 15.087269 37.502669 Catania",
                ":2 ",
            ),
            ("GEODIST g Palermo Catania", "$11 166274.1516 "),
            ("GEODIST g Palermo Catania KM", "$8 166.2742 "),
            ("GEODIST g Palermo x", "$-1 "),
            ("GEOHASH g Palermo x", "*2 $11 sqc8b49rny0 $-1 "),
            (
                "GEOPOS g Palermo x",
                "*2 *2 $18 13.361389338970184 $16 38.1155563954963 *-1 ",
            ),
            ("GEOPOS none x", "*1 *-1 "),
            (
                "GEOSEARCH g FROMLONLAT 15 37 BYRADIUS 200 km ASC WITHDIST WITHHASH COUNT 1",
                "*1 *3 $7 Catania $7 56.4413 :3479447370796909 ",
            ),
            (
                "GEOSEARCH g FROMMEMBER Palermo BYBOX 1 1 km",
                "*1 $7 Palermo ",
            ),
            ("GEORADIUS g 15 37 200 km DESC", "*2 $7 Palermo $7 Catania "),
            ("GEORADIUSBYMEMBER g Catania 100 km STOREDIST d", ":1 "),
            ("ZSCORE d Catania", "$1 0 "),
            ("GEOSEARCHSTORE d none FROMMEMBER x BYRADIUS 1 m", ":0 "),
            ("EXISTS d", ":0 "),
            ("GEORADIUSBYMEMBER none x foo bar", "*0 "),
            (
                "GEOADD g 200 1 x",
                "-ERR invalid longitude,latitude pair 200.000000,1.000000 ",
            ),
            ("GEOADD g nx xx 1 1 x", "-ERR syntax error "),
            (
                "GEOSEARCH set FROMLONLAT a b foo bar",
                "-WRONGTYPE Operation against a key holding the wrong kind of value ",
            ),
            (
                "GeoSearch g BYRADIUS 1 m COUNT 1 ASC",
                "-ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for GeoSearch ",
            ),
        ] {
            assert_eq!(keyspace.run(line), expected, "{line}");
        }
    }

    #[test]
    fn destinations_are_found_among_the_options() {
        for (line, expected) in [
            ("georadius g 1 1 1 m", None),
            ("georadius g 1 1 1 m store d", Some(7)),
            ("georadius g 1 1 1 m count store storedist d", Some(9)),
            ("georadius g 1 1 1 m store d storedist e", Some(9)),
            ("georadius g 1 1 1 m store", None),
            ("georadiusbymember g store 1 m store d", Some(6)),
            ("georadius g", None),
        ] {
            let args: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
            assert_eq!(destination_at(&args), expected, "{line}");
        }
    }
}
