//! Recursive descent over the tokens of an expression.
//!
//! A syntax error ends the parse. Every other error is noted, and one of them is reported at the end,
//! in DynamoDB's order: first reserved words, then errors in the order of the text, last paths that
//! clash. An error of a function comes after those of its operands.

use super::ast::{Comparator, Condition, Operand, ParsedUpdate, SetOperand};
use super::lexer::{Token, TokenKind, tokens};
use super::path::{DocumentPath, PathConflict, PathStep};
use super::reserved_words::is_reserved;
use super::{BYTES_MAX, ExpressionKind, OPERATORS_MAX, Placeholders};
use crate::number::Number;
use crate::value::{DEPTH_MAX, DynamoValue, TYPE_NAMES};
use std::cmp::Ordering;

/// How deep parentheses and functions may be nested in an operand. There is a bound because the parser recurses.
const NESTING_MAX: usize = 100;
/// How deep parentheses may be nested around conditions. Libraries put a pair around every operator.
const GROUPS_MAX: usize = OPERATORS_MAX + 1;
/// The most values in the list of an `IN`.
const IN_MAX: usize = 100;

/// The kind of an error, in the order in which errors are reported.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ParseErrorPriority {
    Reserved,
    Meaning,
    Clash,
}

/// Functions of conditions.
const CONDITION_FUNCTIONS: [&str; 6] = [
    "attribute_exists",
    "attribute_not_exists",
    "attribute_type",
    "begins_with",
    "contains",
    "size",
];
/// Functions of updates.
const UPDATE_FUNCTIONS: [&str; 2] = ["if_not_exists", "list_append"];

/// A part of a condition, before its use is known.
enum ConditionTerm<'a> {
    Operand(Operand),
    /// The function `size`.
    Size(Operand),
    /// Any other function, and its name.
    Test(&'a str, Condition),
}

/// The operators within one pair of parentheses that wait for their right side.
#[derive(Default)]
struct ParenthesisGroup {
    before_or: Option<Box<Condition>>,
    before_and: Option<Box<Condition>>,
    nots: usize,
}

/// The error says why an expression can't be parsed. A syntax error has its whole text there.
type Result<T> = std::result::Result<T, String>;

/// A recursive descent parser for one expression.
pub struct Parser<'a> {
    text: &'a str,
    tokens: Vec<Token>,
    next: usize,
    placeholders: &'a Placeholders,
    nesting: usize,
    problem: Option<(ParseErrorPriority, String)>,
}

/// Parses all of `text` by `rule`.
pub fn parse<'a, T>(
    kind: ExpressionKind,
    text: &'a str,
    placeholders: &'a Placeholders,
    rule: impl Fn(&mut Parser<'a>) -> Result<T>,
) -> Result<T> {
    let invalid = |why: String| format!("Invalid {}: {why}", kind.name());
    if text.is_empty() {
        return Err(invalid("The expression can not be empty;".into()));
    }
    if text.len() > BYTES_MAX {
        return Err(too_long(kind, text));
    }
    let mut parser = Parser {
        text,
        tokens: tokens(text),
        next: 0,
        placeholders,
        nesting: 0,
        problem: None,
    };
    let parsed = rule(&mut parser).and_then(|parsed| match parser.peek().kind {
        TokenKind::End => Ok(parsed),
        _ => Err(parser.syntax()),
    });
    match (parsed, parser.problem) {
        (Ok(parsed), None) => Ok(parsed),
        (Err(why), _) | (_, Some((_, why))) => Err(invalid(why)),
    }
}

/// The error of an expression that is too long.
pub fn too_long(kind: ExpressionKind, text: &str) -> String {
    format!(
        "Invalid {}: Expression size has exceeded the maximum allowed size; expression size: {}",
        kind.name(),
        text.len()
    )
}

impl<'a> Parser<'a> {
    fn peek(&self) -> &Token {
        &self.tokens[self.next]
    }

    fn text_of(&self, token: usize) -> &'a str {
        &self.text[self.tokens[token].at.clone()]
    }

    fn word(&self) -> &'a str {
        self.text_of(self.next)
    }

    fn is_symbol(&self, symbol: &str) -> bool {
        self.peek().kind == TokenKind::Symbol && self.word() == symbol
    }

    fn is_keyword(&self, keyword: &str) -> bool {
        self.peek().kind == TokenKind::Word && self.word().eq_ignore_ascii_case(keyword)
    }

    fn take(&mut self) -> &'a str {
        let word = self.word();
        self.next = (self.next + 1).min(self.tokens.len() - 1);
        word
    }

    fn symbol(&mut self, symbol: &str) -> Result<()> {
        self.accept(symbol).ok_or_else(|| self.syntax())
    }

    fn accept(&mut self, symbol: &str) -> bool {
        let found = self.is_symbol(symbol);
        self.next += usize::from(found);
        found
    }

    fn keyword(&mut self, keyword: &str) -> bool {
        let found = self.is_keyword(keyword);
        self.next += usize::from(found);
        found
    }

    /// One element or more, with commas between them.
    fn separated<T>(&mut self, mut element: impl FnMut(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        let mut all = vec![element(self)?];
        while self.accept(",") {
            all.push(element(self)?);
        }
        Ok(all)
    }

    /// The error at the next token, with its neighbours.
    fn syntax(&self) -> String {
        let token = match self.peek().kind {
            TokenKind::End => "<EOF>",
            _ => self.word(),
        };
        let from = self.tokens[self.next.saturating_sub(1)].at.start;
        let behind = &self.tokens[(self.next + 1).min(self.tokens.len() - 1)];
        let near = &self.text[from..behind.at.end];
        format!("Syntax error; token: \"{token}\", near: \"{near}\"")
    }

    fn note(&mut self, grade: ParseErrorPriority, why: String) {
        if !matches!(self.problem, Some((worst, _)) if worst <= grade) {
            self.problem = Some((grade, why));
        }
    }

    fn nested<T>(&mut self, rule: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if self.nesting == NESTING_MAX {
            return Err(too_deep(NESTING_MAX));
        }
        self.nesting += 1;
        let parsed = rule(self);
        self.nesting -= 1;
        parsed
    }

    // ---- Conditions

    /// `a OR b`, `a AND b`, `NOT a`, and everything that binds more tightly. Open parentheses are kept in a list:
    /// hundreds of them would not fit on the stack.
    pub fn condition(&mut self) -> Result<Condition> {
        let mut outer = Vec::new();
        let mut group = ParenthesisGroup::default();
        loop {
            while self.keyword("NOT") {
                group.nots += 1;
            }
            if self.is_symbol("(") && !self.is_operand_in_parentheses() {
                if outer.len() == GROUPS_MAX {
                    return Err(too_deep(GROUPS_MAX));
                }
                outer.push((self.next, std::mem::take(&mut group)));
                self.take();
                continue;
            }
            let mut right = self.predicate()?;
            while let Some(whole) = self.extend(&mut group, right) {
                let Some((open, around)) = outer.pop() else {
                    return Ok(whole);
                };
                self.close(open)?;
                (group, right) = (around, whole);
            }
        }
    }

    /// Gives the operators of `group` their right side. Returns the whole group, unless another operator follows.
    fn extend(&mut self, group: &mut ParenthesisGroup, mut right: Condition) -> Option<Condition> {
        for _ in 0..std::mem::take(&mut group.nots) {
            right = Condition::Not(right.into());
        }
        if let Some(left) = group.before_and.take() {
            right = Condition::And(left, right.into());
        }
        if self.keyword("AND") {
            group.before_and = Some(right.into());
            return None;
        }
        if let Some(left) = group.before_or.take() {
            right = Condition::Or(left, right.into());
        }
        if self.keyword("OR") {
            group.before_or = Some(right.into());
            return None;
        }
        Some(right)
    }

    fn parentheses<T>(&mut self, rule: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let open = self.next;
        self.symbol("(")?;
        let inner = self.nested(rule)?;
        self.close(open)?;
        Ok(inner)
    }

    /// Closes the parenthesis at token `open`, and refuses `(( … ))`.
    fn close(&mut self, open: usize) -> Result<()> {
        let close = self.next;
        self.symbol(")")?;
        let doubled = self.text_of(open + 1) == "(" && self.text_of(close - 1) == ")";
        if doubled && self.closes(open + 1) == close - 1 {
            return Err("The expression has redundant parentheses;".into());
        }
        Ok(())
    }

    /// Whether the parentheses that open here are an operand of a comparison.
    fn is_operand_in_parentheses(&self) -> bool {
        let behind = self.closes(self.next) + 1;
        let Some(token) = self.tokens.get(behind) else {
            return false;
        };
        let text = self.text_of(behind);
        match token.kind {
            TokenKind::Symbol => comparator(text).is_some(),
            TokenKind::Word => ["BETWEEN", "IN"]
                .iter()
                .any(|keyword| text.eq_ignore_ascii_case(keyword)),
            _ => false,
        }
    }

    /// Where the parenthesis at token `open` is closed.
    fn closes(&self, open: usize) -> usize {
        let mut depth = 0;
        for at in open..self.tokens.len() {
            match (self.tokens[at].kind, self.text_of(at)) {
                (TokenKind::Symbol, "(") => depth += 1,
                (TokenKind::Symbol, ")") if depth == 1 => return at,
                (TokenKind::Symbol, ")") => depth -= 1,
                _ => {}
            }
        }
        self.tokens.len()
    }

    fn is_call(&self) -> bool {
        self.peek().kind == TokenKind::Word
            && self.text_of(self.next + 1) == "("
            && !self.is_keyword("IN")
    }

    fn predicate(&mut self) -> Result<Condition> {
        let left = self.term()?;
        if self.keyword("BETWEEN") {
            let left = self.as_operand(left);
            let low = self.operand()?;
            self.keyword("AND").ok_or_else(|| self.syntax())?;
            let high = self.operand()?;
            self.check_between(&left, &low, &high);
            return Ok(Condition::Between(left, low, high));
        }
        if self.keyword("IN") {
            let left = self.as_operand(left);
            let list = self.arguments()?;
            if list.len() > IN_MAX {
                let count = list.len();
                let why = format!(
                    "The IN operator is provided with too many operands; number of operands: {count}"
                );
                self.note(ParseErrorPriority::Meaning, why);
            }
            list.iter()
                .for_each(|other| self.distinct("IN", &left, other));
            return Ok(Condition::In(left, list));
        }
        let Some(comparator) = comparator(self.word()) else {
            return match left {
                ConditionTerm::Test(_, condition) => Ok(condition),
                ConditionTerm::Size(_) => {
                    self.misused("size");
                    Ok(unread())
                }
                ConditionTerm::Operand(_) => Err(self.syntax()),
            };
        };
        self.take();
        let left = self.as_operand(left);
        let right = self.operand()?;
        if !matches!(comparator, Comparator::Eq | Comparator::Ne) {
            for operand in [&left, &right] {
                self.check_type(comparator.symbol(), operand, &["S", "N", "B"]);
            }
        }
        self.distinct(comparator.symbol(), &left, &right);
        Ok(Condition::Compare(comparator, left, right))
    }

    /// `(a, b, …)`, at least one.
    fn arguments(&mut self) -> Result<Vec<Operand>> {
        self.symbol("(")?;
        let arguments = self.separated(Self::operand)?;
        self.symbol(")")?;
        Ok(arguments)
    }

    fn call(&mut self) -> Result<ConditionTerm<'a>> {
        let name = self.take();
        let arguments = self.nested(Self::arguments)?;
        let count = arguments.len();
        let expected = match name {
            "attribute_exists" | "attribute_not_exists" | "size" => 1,
            "attribute_type" | "begins_with" | "contains" => 2,
            _ => {
                self.unknown(name, &UPDATE_FUNCTIONS, "a condition");
                return Ok(ConditionTerm::Test(name, unread()));
            }
        };
        if count != expected {
            self.wrong_count(name, count);
        }
        let mut arguments = arguments.into_iter();
        let absent = || Operand::Value(DynamoValue::Null);
        let [first, second] = [(); 2].map(|()| arguments.next().unwrap_or_else(absent));
        let condition = match name {
            "size" => return Ok(ConditionTerm::Size(self.size_of(first))),
            "attribute_exists" => Condition::Exists(self.path_argument(name, first)),
            "attribute_not_exists" => Condition::NotExists(self.path_argument(name, first)),
            "attribute_type" => Condition::Type(first, self.type_name(&second)),
            "begins_with" => {
                for operand in [&first, &second] {
                    self.check_type(name, operand, &["S", "B"]);
                }
                self.distinct(name, &first, &second);
                Condition::BeginsWith(first, second)
            }
            _ => {
                self.distinct(name, &first, &second);
                Condition::Contains(first, second)
            }
        };
        Ok(ConditionTerm::Test(name, condition))
    }

    /// Notes a function that expressions of this kind don't have. `elsewhere` has the functions of the other kind.
    fn unknown(&mut self, name: &str, elsewhere: &[&str], here: &str) {
        let why = if elsewhere.contains(&name) {
            format!("The function is not allowed in {here} expression; function: {name}")
        } else {
            format!("Invalid function name; function: {name}")
        };
        self.note(ParseErrorPriority::Meaning, why);
    }

    fn misused(&mut self, name: &str) {
        let why = format!(
            "The function is not allowed to be used this way in an expression; function: {name}"
        );
        self.note(ParseErrorPriority::Meaning, why);
    }

    fn wrong_count(&mut self, name: &str, count: usize) {
        let why = format!(
            "Incorrect number of operands for operator or function; operator or function: {name}, number of operands: {count}"
        );
        self.note(ParseErrorPriority::Meaning, why);
    }

    fn path_argument(&mut self, name: &str, operand: Operand) -> DocumentPath {
        if let Operand::Path(path) = operand {
            return path;
        }
        self.needs_path(name);
        DocumentPath::of("")
    }

    fn needs_path(&mut self, name: &str) {
        let why =
            format!("Operator or function requires a document path; operator or function: {name}");
        self.note(ParseErrorPriority::Meaning, why);
    }

    fn type_name(&mut self, operand: &Operand) -> String {
        match operand {
            Operand::Value(DynamoValue::S(name)) if TYPE_NAMES.contains(&&**name) => {
                return name.clone();
            }
            Operand::Value(DynamoValue::S(name)) => {
                let why = format!(
                    "Invalid attribute type name found; type: {name}, valid types: {{{}}}",
                    TYPE_NAMES.join(",")
                );
                self.note(ParseErrorPriority::Meaning, why);
            }
            Operand::Path(_) => {
                // DynamoDB names all its types, even those that no client can write.
                let why = "Incorrect operand type for operator or function; operator or function: attribute_type, operand type: {S,SS,N,NS,B,BS,BOOL,NULL,L,M,HD,DOUBLE,FLOAT,HDS,FS,DOUBLESET,DICT,DECIMAL,INT,DECIMALSET,INTSET}";
                self.note(ParseErrorPriority::Meaning, why.into());
            }
            other => self.check_type("attribute_type", other, &["S"]),
        }
        String::new()
    }

    /// An operand whose type is known without an item must have one of these types.
    fn check_type(&mut self, name: &str, operand: &Operand, types: &[&str]) {
        match operand {
            Operand::Value(value) => self.check_value(name, value.type_name(), types),
            Operand::Size(_) => self.check_value(name, "N", types),
            Operand::Path(_) => {}
        }
    }

    fn check_value(&mut self, name: &str, found: &str, types: &[&str]) {
        if !types.contains(&found) {
            let why = format!(
                "Incorrect operand type for operator or function; operator or function: {name}, operand type: {found}"
            );
            self.note(ParseErrorPriority::Meaning, why);
        }
    }

    fn check_between(&mut self, left: &Operand, low: &Operand, high: &Operand) {
        for operand in [left, low, high] {
            self.check_type("BETWEEN", operand, &["S", "N", "B"]);
        }
        let (Operand::Value(a), Operand::Value(b)) = (low, high) else {
            return;
        };
        let wanted = match a.compare(b) {
            None => "same data type for lower and upper bounds",
            Some(Ordering::Greater) => "upper bound to be greater than or equal to lower bound",
            _ => return,
        };
        let (a, b) = (shown(a), shown(b));
        let why = format!(
            "The BETWEEN operator requires {wanted}; lower bound operand: AttributeValue: {a}, upper bound operand: AttributeValue: {b}"
        );
        self.note(ParseErrorPriority::Meaning, why);
    }

    fn distinct(&mut self, name: &str, first: &Operand, other: &Operand) {
        if let (Operand::Path(path), true) = (first, first == other) {
            let why = format!(
                "The first operand must be distinct from the remaining operands for this operator or function; operator: {name}, first operand: {path}"
            );
            self.note(ParseErrorPriority::Meaning, why);
        }
    }

    fn operand(&mut self) -> Result<Operand> {
        let term = self.term()?;
        Ok(self.as_operand(term))
    }

    fn as_operand(&mut self, term: ConditionTerm<'_>) -> Operand {
        match term {
            ConditionTerm::Operand(operand) | ConditionTerm::Size(operand) => operand,
            ConditionTerm::Test(name, _) => {
                self.misused(name);
                Operand::Path(DocumentPath::of(""))
            }
        }
    }

    /// A path, a placeholder or a function, perhaps in parentheses.
    fn term(&mut self) -> Result<ConditionTerm<'a>> {
        if self.is_symbol("(") {
            return self.parentheses(Self::term);
        }
        if self.is_call() {
            return self.call();
        }
        Ok(ConditionTerm::Operand(match self.peek().kind {
            TokenKind::Value => Operand::Value(self.value()?),
            _ => Operand::Path(self.path()?),
        }))
    }

    fn size_of(&mut self, operand: Operand) -> Operand {
        let value = match operand {
            Operand::Path(path) => return Operand::Size(path),
            Operand::Size(_) => DynamoValue::N(Number::ZERO),
            Operand::Value(value) => value,
        };
        if value.length().is_none() {
            self.check_value("size", value.type_name(), &[]);
        }
        Operand::Value(DynamoValue::N(Number::from(value.length().unwrap_or(0))))
    }

    fn value(&mut self) -> Result<DynamoValue> {
        if self.peek().kind != TokenKind::Value {
            return Err(self.syntax());
        }
        let placeholder = self.take();
        Ok(match self.placeholders.value(placeholder) {
            Some(value) => value.clone(),
            None => {
                let why = format!(
                    "An expression attribute value used in expression is not defined; attribute value: {placeholder}"
                );
                self.note(ParseErrorPriority::Meaning, why);
                // All checks accept this type.
                DynamoValue::S(String::new())
            }
        })
    }

    fn path(&mut self) -> Result<DocumentPath> {
        let mut path = DocumentPath::of(self.name()?);
        loop {
            if self.accept(".") {
                path.steps.push(PathStep::Name(self.name()?));
            } else if self.accept("[") {
                if self.peek().kind != TokenKind::Index {
                    return Err(self.syntax());
                }
                // An index that no list can have leads nowhere, like any index that is too large.
                let index = self.take().parse().unwrap_or(usize::MAX);
                path.steps.push(PathStep::Index(index));
                self.symbol("]")?;
            } else {
                break;
            }
        }
        let levels = 1 + path.steps.len();
        if levels > DEPTH_MAX {
            let why =
                format!("The document path has too many nesting levels; nesting levels: {levels}");
            self.note(ParseErrorPriority::Meaning, why);
        }
        Ok(path)
    }

    fn name(&mut self) -> Result<String> {
        match self.peek().kind {
            TokenKind::Word => {
                let name = self.take();
                if is_reserved(name) {
                    let why =
                        format!("Attribute name is a reserved keyword; reserved keyword: {name}");
                    self.note(ParseErrorPriority::Reserved, why);
                }
                Ok(name.to_owned())
            }
            TokenKind::Name => {
                let placeholder = self.take();
                match self.placeholders.name(placeholder) {
                    Some(name) => Ok(name.clone()),
                    None => {
                        let why = format!(
                            "An expression attribute name used in the document path is not defined; attribute name: {placeholder}"
                        );
                        self.note(ParseErrorPriority::Meaning, why);
                        Ok(placeholder.to_owned())
                    }
                }
            }
            _ => Err(self.syntax()),
        }
    }

    // ---- Projections

    /// `path, path, …`.
    pub fn projection(&mut self) -> Result<Vec<DocumentPath>> {
        let paths = self.separated(Self::path)?;
        self.check_clashes(&paths.iter().collect::<Vec<_>>());
        Ok(paths)
    }

    fn check_clashes(&mut self, paths: &[&DocumentPath]) {
        for (i, one) in paths.iter().enumerate() {
            for two in &paths[i + 1..] {
                let clash = match one.clash(two) {
                    Some(PathConflict::Overlap) => "overlap",
                    Some(PathConflict::Conflict) => "conflict",
                    None => continue,
                };
                let why = format!(
                    "Two document paths {clash} with each other; must remove or rewrite one of these paths; path one: {one}, path two: {two}"
                );
                return self.note(ParseErrorPriority::Clash, why);
            }
        }
    }

    // ---- Updates

    /// `SET …`, `REMOVE …`, `ADD …`, `DELETE …`, each once, in any order.
    pub fn update(&mut self) -> Result<ParsedUpdate> {
        let mut update = ParsedUpdate::default();
        let mut seen = Vec::new();
        while self.peek().kind != TokenKind::End {
            let section = self.word().to_ascii_uppercase();
            if self.peek().kind != TokenKind::Word
                || !["SET", "REMOVE", "ADD", "DELETE"].contains(&&*section)
            {
                return Err(self.syntax());
            }
            self.take();
            self.separated(|parser| parser.clause(&section, &mut update))?;
            if seen.contains(&section) {
                let why = format!(
                    "The \"{section}\" section can only be used once in an update expression;"
                );
                self.note(ParseErrorPriority::Meaning, why);
            }
            seen.push(section);
        }
        if seen.is_empty() {
            return Err(self.syntax());
        }
        let targets: Vec<&DocumentPath> = update.targets().collect();
        self.check_clashes(&targets);
        Ok(update)
    }

    fn clause(&mut self, section: &str, update: &mut ParsedUpdate) -> Result<()> {
        let path = self.path()?;
        match section {
            "SET" => {
                self.symbol("=")?;
                let value = self.set_value()?;
                update.set.push((path, value));
            }
            "REMOVE" => update.remove.push(path),
            _ => {
                let value = self.value()?;
                let is_add = section == "ADD";
                if !(value.is_set() || is_add && matches!(value, DynamoValue::N(_))) {
                    let why = format!(
                        "Incorrect operand type for operator or function; operator: {section}, operand type: {}, typeSet: ALLOWED_FOR_{section}_OPERAND",
                        long_type(&value),
                    );
                    self.note(ParseErrorPriority::Meaning, why);
                }
                match section {
                    "ADD" => update.add.push((path, value)),
                    _ => update.delete.push((path, value)),
                }
            }
        }
        Ok(())
    }

    fn set_value(&mut self) -> Result<SetOperand> {
        let left = self.set_operand()?;
        let symbol @ ("+" | "-") = self.word() else {
            return Ok(left);
        };
        self.take();
        self.not_appended(&left);
        let right = self.set_operand()?;
        self.not_appended(&right);
        for operand in [&left, &right] {
            if let SetOperand::Value(value) = operand {
                self.check_value(symbol, value.type_name(), &["N"]);
            }
        }
        let (left, right) = (Box::new(left), Box::new(right));
        Ok(match symbol {
            "+" => SetOperand::Plus(left, right),
            _ => SetOperand::Minus(left, right),
        })
    }

    /// `list_append` can only be the whole value that a path is set to.
    fn not_appended(&mut self, operand: &SetOperand) {
        if matches!(operand, SetOperand::ListAppend(..)) {
            self.misused("list_append");
        }
    }

    fn set_operand(&mut self) -> Result<SetOperand> {
        if self.is_symbol("(") {
            return self.parentheses(Self::set_value);
        }
        if !self.is_call() {
            return Ok(match self.peek().kind {
                TokenKind::Value => SetOperand::Value(self.value()?),
                _ => SetOperand::Path(self.path()?),
            });
        }
        let name = self.take();
        self.symbol("(")?;
        let arguments = self.separated(|parser| {
            let argument = parser.nested(Self::set_operand)?;
            parser.not_appended(&argument);
            Ok(argument)
        })?;
        self.symbol(")")?;
        if !UPDATE_FUNCTIONS.contains(&name) {
            self.unknown(name, &CONDITION_FUNCTIONS, "an update");
        }
        let count = arguments.len();
        let mut arguments = arguments.into_iter();
        let (Some(first), Some(second), 2) = (arguments.next(), arguments.next(), count) else {
            self.wrong_count(name, count);
            return Ok(SetOperand::Value(DynamoValue::Null));
        };
        if name == "list_append" {
            for operand in [&first, &second] {
                if let SetOperand::Value(value) = operand {
                    self.check_value(name, value.type_name(), &["L"]);
                }
            }
            return Ok(SetOperand::ListAppend(Box::new(first), Box::new(second)));
        }
        let SetOperand::Path(path) = first else {
            self.needs_path(name);
            return Ok(second);
        };
        Ok(SetOperand::IfNotExists(path, Box::new(second)))
    }
}

fn too_deep(allowed: usize) -> String {
    format!("The expression is nested too deeply; allowed: {allowed}")
}

/// Takes the place of a condition with an error that was already noted.
fn unread() -> Condition {
    Condition::Exists(DocumentPath::of(""))
}

fn comparator(symbol: &str) -> Option<Comparator> {
    use Comparator::{Eq, Ge, Gt, Le, Lt, Ne};
    let mut all = [Eq, Ne, Lt, Le, Gt, Ge].into_iter();
    all.find(|it| it.symbol() == symbol)
}

/// A scalar as errors show it.
fn shown(value: &DynamoValue) -> String {
    match value {
        DynamoValue::S(s) => format!("{{S:{s}}}"),
        DynamoValue::N(n) => format!("{{N:{n}}}"),
        other => format!("{{{}}}", other.type_name()),
    }
}

fn long_type(value: &DynamoValue) -> &'static str {
    match value {
        DynamoValue::S(_) => "STRING",
        DynamoValue::N(_) => "NUMBER",
        DynamoValue::B(_) => "BINARY",
        DynamoValue::Bool(_) => "BOOLEAN",
        DynamoValue::Null => "NULL",
        DynamoValue::L(_) => "LIST",
        DynamoValue::M(_) => "MAP",
        DynamoValue::Ss(_) => "STRING_SET",
        DynamoValue::Ns(_) => "NUMBER_SET",
        DynamoValue::Bs(_) => "BINARY_SET",
    }
}
