//! Recursive descent over the tokens of a statement.
//!
//! The crate `partiql-parser` does not fit: it parses queries, but no `INSERT`, `UPDATE` or `DELETE`.
//!
//! Invariant: brackets and operators are bounded, so no [`PartiqlExpr`] is too deep for the functions that recurse over it.

use super::lexer::{Token, malformed, tokens};
use super::statement::{PartiqlExpr, SelectList, Statement, StatementAction};
use super::{Result, invalid, to_expressions};
use crate::error::{DynamoError, invalid_parameter};
use crate::request::check_table_name;
use PartiqlExpr::{And, Arithmetic, Between, Call, Compare, In, Not, Or};
use rangekv_model_dynamo::expr::path::{DocumentPath, PathStep};
use rangekv_model_dynamo::expr::{OPERATORS_MAX, too_many_operators};
use rangekv_model_dynamo::number::Number;
use rangekv_model_dynamo::value::{DynamoValue, Item};
use std::collections::BTreeSet;
use std::ops::Range;

/// How deep brackets may be nested. It suffices for the longest condition with brackets around each `AND`.
const NESTING_MAX: usize = OPERATORS_MAX / 2 + 10;

/// Words that are names only in double quotes.
const KEYWORDS: &str = "AND AS ASC BETWEEN BY DELETE DESC DISTINCT FALSE FROM GROUP HAVING IN INSERT INTO IS JOIN LIKE \
    LIMIT MISSING NOT NULL OFFSET ON OR ORDER REMOVE RETURNING SELECT SET TRUE UNION UPDATE VALUE VALUES WHERE";

/// The types that `IS` knows, and DynamoDB's names for them.
const TYPES: [(&str, &str); 9] = [
    ("NULL", "NULL"),
    ("BOOL", "BOOL"),
    ("BOOLEAN", "BOOL"),
    ("BLOB", "B"),
    ("STRING", "S"),
    ("NUMERIC", "N"),
    ("STRUCT", "M"),
    ("TUPLE", "M"),
    ("LIST", "L"),
];

const PARAMETERS: &str = "Number of parameters in request and statement don't match.";

/// Parses `text`, and refuses every mistake that can be found without the table.
pub fn parse(text: &str, parameters: Vec<DynamoValue>) -> Result<Statement> {
    let mut parser = Parser {
        text,
        tokens: tokens(text)?,
        next: 0,
        parameters: parameters.into_iter(),
        nesting: 0,
        operators: 0,
    };
    let statement = parser.statement()?;
    let why = if parser.accept(";") {
        "Unexpected token after semicolon. (Only one query is allowed.)"
    } else {
        "Unexpected token after expression"
    };
    if *parser.peek() != Token::End {
        return Err(malformed(why));
    }
    if parser.parameters.next().is_some() {
        return invalid(PARAMETERS);
    }
    if check_table_name(&statement.table).is_err() {
        return invalid(
            "Table name should be within the length [3, 255] and only contain 'a-z', 'A-Z', '0-9', '-', '_', '.'.",
        );
    }
    to_expressions::check(&statement.action)?;
    Ok(statement)
}

struct Parser<'a> {
    text: &'a str,
    tokens: Vec<(Token<'a>, Range<usize>)>,
    next: usize,
    /// The parameters that no question mark has taken yet.
    parameters: std::vec::IntoIter<DynamoValue>,
    nesting: usize,
    /// How often `NOT` and arithmetic have occurred. They deepen a term without brackets.
    operators: usize,
}

impl<'a> Parser<'a> {
    // ---- Statements

    fn statement(&mut self) -> Result<Statement> {
        match self.one_of(&["SELECT", "INSERT", "UPDATE", "FROM", "DELETE", "EXISTS"]) {
            Some("SELECT") => self.select(),
            Some("INSERT") => self.insert(),
            Some("UPDATE") => {
                let (table, action) = (self.target()?, self.changes()?);
                self.write(table, action)
            }
            // An update in another order: `FROM … WHERE … SET …`.
            Some("FROM") => {
                let (table, filter, action) = (self.target()?, self.filter()?, self.changes()?);
                self.write_where(table, action, filter)
            }
            Some("DELETE") => {
                self.expect("FROM", "Expected FROM after DELETE")?;
                let table = self.target()?;
                self.write(table, StatementAction::Delete)
            }
            Some(_) => {
                self.expect("(", "Expected ( after EXISTS")?;
                self.expect("SELECT", "Expected SELECT in EXISTS")?;
                let select = self.select()?;
                self.close(")")?;
                Ok(Statement {
                    action: StatementAction::Exists,
                    ..select
                })
            }
            None => Err(malformed("Expected data manipulation")),
        }
    }

    fn select(&mut self) -> Result<Statement> {
        self.refuse_clauses(&["DISTINCT", "VALUE"])?;
        let mut columns = SelectList::default();
        if !self.accept("*") {
            for path in self.separated(",", Self::column)? {
                columns.push(path)?;
            }
        }
        self.expect("FROM", "Expected FROM after SELECT list")?;
        let table = self.name(self.unexpected())?;
        let index = self.optional(".", |it| it.name("Invalid path dot component"))?;
        if self.is(".") {
            return invalid("A path may contain at most 2 components in the FROM clause");
        }
        if self.is(",") || self.is("JOIN") {
            return invalid("Only select from a single table or index is supported.");
        }
        self.refuse_alias()?;
        let filter = self.filter()?;
        let mut order = Vec::new();
        if self.accept("ORDER") {
            self.expect("BY", "Expected BY after ORDER")?;
            order = self.separated(",", |parser| {
                let name = parser.name(parser.unexpected())?;
                Ok((name, parser.one_of(&["ASC", "DESC"]) == Some("DESC")))
            })?;
        }
        self.refuse_clauses(&["LIMIT", "OFFSET", "GROUP", "HAVING", "UNION"])?;
        Ok(Statement {
            action: StatementAction::Select { columns, order },
            table,
            index,
            clauses: to_expressions::clauses(filter)?,
            returning: None,
        })
    }

    fn column(&mut self) -> Result<DocumentPath> {
        if self.is_call() || matches!(self.peek(), Token::Text(_) | Token::Number(_)) {
            return invalid(format!("Unexpected path component at {}", self.place()));
        }
        let path = self.path()?;
        self.refuse_alias()?;
        Ok(path)
    }

    fn insert(&mut self) -> Result<Statement> {
        self.expect("INTO", "Expected INTO after INSERT")?;
        let table = self.target()?;
        if !self.accept("VALUE") {
            return invalid(
                "Unsupported operation: Inserting multiple items in a single statement is not supported, use \"INSERT INTO tableName VALUE item\" instead",
            );
        }
        let DynamoValue::M(item) = self.value()? else {
            return Err(malformed("Expected a tuple after VALUE"));
        };
        self.refuse_clauses(&["ON", "WHERE"])?;
        if self.is("RETURNING") {
            return invalid("RETURNING is not supported in INSERT");
        }
        self.write(table, StatementAction::Insert(item))
    }

    fn changes(&mut self) -> Result<StatementAction> {
        self.operators = 0;
        let mut changes = Vec::new();
        while let Some(section) = self.one_of(&["SET", "REMOVE"]) {
            changes.extend(self.separated(",", |parser| {
                let path = parser.path()?;
                if section == "REMOVE" {
                    return Ok((path, None));
                }
                parser.expect("=", "Expected '='")?;
                Ok((path, Some(parser.term()?)))
            })?);
        }
        if changes.is_empty() {
            return Err(malformed("Expected data manipulation"));
        }
        Ok(StatementAction::Update(changes))
    }

    /// The table of a statement that writes.
    fn target(&mut self) -> Result<String> {
        let table = self.name("Expected identifier for simple path")?;
        if self.is(".") {
            return invalid(
                "FROM clause may only contain a single table name in data manipulation statements",
            );
        }
        self.refuse_alias()?;
        Ok(table)
    }

    /// The end of a statement that writes: `WHERE` and `RETURNING`.
    fn write(&mut self, table: String, action: StatementAction) -> Result<Statement> {
        let filter = self.filter()?;
        self.write_where(table, action, filter)
    }

    fn write_where(
        &mut self,
        table: String,
        action: StatementAction,
        filter: Option<PartiqlExpr>,
    ) -> Result<Statement> {
        let clauses = to_expressions::clauses(filter)?;
        let returning = self.optional("RETURNING", |it| it.returning(&action))?;
        Ok(Statement {
            action,
            table,
            index: None,
            clauses,
            returning,
        })
    }

    fn returning(&mut self, action: &StatementAction) -> Result<&'static str> {
        let part = self.one_of(&["ALL", "MODIFIED"]);
        let (Some(part), Some(time)) = (part, self.one_of(&["OLD", "NEW"])) else {
            return Err(malformed(
                "Expected ( MODIFIED | ALL ) ( NEW | OLD ) in each returning element.",
            ));
        };
        self.expect("*", "Expected '*' after ( MODIFIED | ALL ) ( NEW | OLD )")?;
        match (part, time) {
            ("ALL", "OLD") => Ok("ALL_OLD"),
            _ if matches!(action, StatementAction::Delete) => invalid(format!(
                "Invalid returning clause: RETURNING {part} {time} *. Only RETURNING ALL OLD * is allowed in DELETE statements."
            )),
            ("ALL", _) => Ok("ALL_NEW"),
            (_, "OLD") => Ok("UPDATED_OLD"),
            _ => Ok("UPDATED_NEW"),
        }
    }

    fn filter(&mut self) -> Result<Option<PartiqlExpr>> {
        self.operators = 0;
        self.optional("WHERE", Self::term)
    }

    fn refuse_alias(&self) -> Result<()> {
        if self.is("AS") || self.peek_name().is_some() {
            return invalid("Aliasing is not supported");
        }
        Ok(())
    }

    fn refuse_clauses(&mut self, clauses: &[&'static str]) -> Result<()> {
        match self.one_of(clauses) {
            Some(clause) => invalid(format!("Unsupported clause: {clause} at {}", self.place())),
            None => Ok(()),
        }
    }

    // ---- Terms, from the weakest operator to the strongest

    fn term(&mut self) -> Result<PartiqlExpr> {
        self.nested(|parser| {
            let any = parser.separated("OR", |parser| {
                Ok(joined(parser.separated("AND", Self::negation)?, And))
            })?;
            Ok(joined(any, Or))
        })
    }

    fn negation(&mut self) -> Result<PartiqlExpr> {
        let mut count = 0;
        while self.accept("NOT") {
            self.count_operator()?;
            count += 1;
        }
        let left = self.arithmetic()?;
        let term = self.predicate(left)?;
        Ok((0..count).fold(term, |term, _| Not(term.into())))
    }

    /// The comparison that begins with `left`; `left` itself if none follows.
    fn predicate(&mut self, left: PartiqlExpr) -> Result<PartiqlExpr> {
        if let Some(symbol) = self.one_of(&["=", "<>", "!=", "<", "<=", ">", ">="]) {
            let symbol = if symbol == "!=" { "<>" } else { symbol };
            return Ok(compared(symbol, left, self.arithmetic()?));
        }
        if self.accept("IS") {
            return self.type_test(left);
        }
        let not = self.accept("NOT");
        let term = match self.one_of(&["BETWEEN", "IN", "LIKE"]) {
            Some("BETWEEN") => {
                let low = self.arithmetic()?;
                self.expect("AND", "Expected AND after BETWEEN")?;
                Between([left, low, self.arithmetic()?].into())
            }
            Some("IN") => In(left.into(), self.candidates()?),
            Some(other) => return to_expressions::unsupported("Condition", other),
            None if not => return Err(malformed("Expected BETWEEN or IN after NOT")),
            None => left,
        };
        Ok(if not { Not(term.into()) } else { term })
    }

    fn type_test(&mut self, left: PartiqlExpr) -> Result<PartiqlExpr> {
        let not = self.accept("NOT");
        if self.accept("MISSING") {
            let function = if not {
                "attribute_exists"
            } else {
                "attribute_not_exists"
            };
            return Ok(Call(function.into(), vec![left]));
        }
        let Some((_, kind)) = TYPES.iter().find(|(name, _)| self.accept(name)) else {
            let names = TYPES.map(|(name, _)| name).join(", ");
            return Err(malformed(&format!("Expected type name: MISSING, {names}")));
        };
        let kind = PartiqlExpr::Value(DynamoValue::S((*kind).into()));
        let test = Call("attribute_type".into(), vec![left, kind]);
        Ok(if not { Not(test.into()) } else { test })
    }

    /// The list after `IN`.
    fn candidates(&mut self) -> Result<Vec<PartiqlExpr>> {
        let list = match self.one_of(&["[", "(", "<<"]) {
            Some("[") => self.list("]", Self::term)?,
            Some("(") => self.list(")", Self::term)?,
            Some(_) => self.list(">>", Self::term)?,
            None => Vec::new(),
        };
        if list.is_empty() {
            return invalid(
                "IN operator must have a left hand argument of type Variable Reference and right hand argument of type Seq with at least one member",
            );
        }
        Ok(list)
    }

    fn arithmetic(&mut self) -> Result<PartiqlExpr> {
        let mut left = self.operand()?;
        // All but the first two are refused later, so their precedence does not matter.
        while let Some(symbol) = self.one_of(&["+", "-", "*", "/", "%", "||"]) {
            self.count_operator()?;
            left = Arithmetic(symbol, [left, self.operand()?].into());
        }
        Ok(left)
    }

    fn operand(&mut self) -> Result<PartiqlExpr> {
        if self.accept("(") {
            let inner = self.term()?;
            self.close(")")?;
            Ok(inner)
        } else if self.is_call() {
            let name = self.name("Expected a function")?.to_ascii_lowercase();
            self.take();
            Ok(Call(name, self.list(")", Self::term)?))
        } else if self.peek_name().is_some() {
            self.path().map(PartiqlExpr::Path)
        } else {
            self.value().map(PartiqlExpr::Value)
        }
    }

    fn path(&mut self) -> Result<DocumentPath> {
        let mut path = DocumentPath::of(self.name(self.unexpected())?);
        while let Some(symbol) = self.one_of(&[".", "["]) {
            if symbol == "." {
                path.steps
                    .push(PathStep::Name(self.name("Invalid path dot component")?));
                continue;
            }
            let start = self.next;
            let step = match self.value()? {
                DynamoValue::S(name) if !name.is_empty() => Some(PathStep::Name(name)),
                DynamoValue::N(index) => index.to_string().parse().ok().map(PathStep::Index),
                _ => None,
            };
            let Some(step) = step else {
                self.next = start;
                return invalid(format!("Unexpected path component at {}", self.place()));
            };
            path.steps.push(step);
            self.close("]")?;
        }
        Ok(path)
    }

    // ---- Values

    fn value(&mut self) -> Result<DynamoValue> {
        if let Some(name) = self.peek_name() {
            return invalid(format!(
                "Unsupported data type: Id at {}. {name:?} is a name; strings have single quotes",
                self.place()
            ));
        }
        if let Some(word) = self.one_of(&["NULL", "TRUE", "FALSE"]) {
            return Ok(match word {
                "NULL" => DynamoValue::Null,
                _ => DynamoValue::Bool(word == "TRUE"),
            });
        }
        let unexpected = self.unexpected();
        self.nested(|parser| match parser.take() {
            Token::Text(text) => Ok(DynamoValue::S(text)),
            Token::Number(digits) => Number::parse(digits)
                .map(DynamoValue::N)
                .or_else(|why| invalid(why.to_string())),
            Token::Symbol("?") => parser
                .parameters
                .next()
                .ok_or_else(|| DynamoError::validation(PARAMETERS)),
            Token::Symbol(sign @ ("-" | "+")) => match parser.value()? {
                DynamoValue::N(n) => Ok(DynamoValue::N(if sign == "-" { n.negate() } else { n })),
                _ => Err(malformed(&format!("Expected a number after {sign}"))),
            },
            Token::Symbol("[") => parser.list("]", Self::value).map(DynamoValue::L),
            Token::Symbol("<<") => set(parser.list(">>", Self::value)?),
            Token::Symbol("{") => parser.tuple().map(DynamoValue::M),
            _ => Err(malformed(unexpected)),
        })
    }

    fn tuple(&mut self) -> Result<Item> {
        let mut tuple = Item::new();
        self.list("}", |parser| {
            let start = parser.next;
            let is_value = parser.peek_name().is_none();
            let key = is_value.then(|| parser.value()).transpose()?;
            let Some(DynamoValue::S(name)) = key else {
                parser.next = start;
                let kind = key.as_ref().map_or("Id", DynamoValue::type_name);
                return invalid(format!(
                    "Tuple keys must be of type String. Actual type: {kind} at {}",
                    parser.place()
                ));
            };
            parser.expect(":", "Expected : after the key of a tuple")?;
            match tuple.insert(name.clone(), parser.value()?) {
                Some(_) => invalid(format!("Duplicate keys in tuple: {name}")),
                None => Ok(()),
            }
        })?;
        Ok(tuple)
    }

    // ---- Tokens

    fn peek(&self) -> &Token<'a> {
        &self.tokens[self.next].0
    }

    fn take(&mut self) -> Token<'a> {
        let token = self.peek().clone();
        self.next += usize::from(token != Token::End);
        token
    }

    /// Whether this keyword or symbol comes next.
    fn is(&self, wanted: &str) -> bool {
        match self.peek() {
            Token::Word(word) => word.eq_ignore_ascii_case(wanted),
            Token::Symbol(symbol) => *symbol == wanted,
            _ => false,
        }
    }

    fn is_call(&self) -> bool {
        self.peek_name().is_some() && self.tokens[self.next + 1].0 == Token::Symbol("(")
    }

    fn accept(&mut self, wanted: &str) -> bool {
        let found = self.is(wanted);
        self.next += usize::from(found);
        found
    }

    /// What `rule` reads behind `word`, if that comes next.
    fn optional<T>(
        &mut self,
        word: &str,
        rule: impl Fn(&mut Self) -> Result<T>,
    ) -> Result<Option<T>> {
        self.accept(word).then(|| rule(self)).transpose()
    }

    fn one_of(&mut self, wanted: &[&'static str]) -> Option<&'static str> {
        wanted.iter().copied().find(|one| self.accept(one))
    }

    fn expect(&mut self, wanted: &str, otherwise: &str) -> Result<()> {
        let found = self.accept(wanted).then_some(());
        found.ok_or_else(|| malformed(otherwise))
    }

    fn close(&mut self, bracket: &str) -> Result<()> {
        if self.accept(bracket) {
            return Ok(());
        }
        let place = self.place();
        Err(malformed(&format!("Expected {bracket} at {place}")))
    }

    fn peek_name(&self) -> Option<&str> {
        match self.peek() {
            Token::Quoted(name) => Some(name),
            Token::Word(word) if !KEYWORDS.split(' ').any(|keyword| self.is(keyword)) => Some(word),
            _ => None,
        }
    }

    fn name(&mut self, otherwise: &str) -> Result<String> {
        let name = self.peek_name().map(str::to_owned);
        let name = name.ok_or_else(|| malformed(otherwise))?;
        if name.is_empty() {
            return invalid("Path component cannot be an empty string");
        }
        self.next += 1;
        Ok(name)
    }

    /// The complaint about the next token, if it begins no term.
    fn unexpected(&self) -> &'static str {
        match self.peek() {
            Token::Word(_) => "Unexpected keyword",
            _ => "Unexpected term",
        }
    }

    /// `line:column:length` of the next token.
    fn place(&self) -> String {
        let at = &self.tokens[self.next].1;
        let before = &self.text[..at.start];
        let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
        format!("{}:{column}:{}", before.split('\n').count(), at.len())
    }

    /// One element or more.
    fn separated<T>(
        &mut self,
        separator: &str,
        mut element: impl FnMut(&mut Self) -> Result<T>,
    ) -> Result<Vec<T>> {
        let mut all = Vec::new();
        while all.is_empty() || self.accept(separator) {
            all.push(element(self)?);
        }
        Ok(all)
    }

    /// Any number of elements with commas between them, and the closing bracket.
    fn list<T>(
        &mut self,
        bracket: &str,
        element: impl FnMut(&mut Self) -> Result<T>,
    ) -> Result<Vec<T>> {
        if self.accept(bracket) {
            return Ok(Vec::new());
        }
        let all = self.separated(",", element)?;
        self.close(bracket)?;
        Ok(all)
    }

    fn nested<T>(&mut self, rule: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if self.nesting == NESTING_MAX {
            return invalid(format!(
                "The statement is nested too deeply; allowed: {NESTING_MAX}"
            ));
        }
        self.nesting += 1;
        let parsed = rule(self);
        self.nesting -= 1;
        parsed
    }

    fn count_operator(&mut self) -> Result<()> {
        self.operators += 1;
        if self.operators > OPERATORS_MAX {
            return invalid(too_many_operators());
        }
        Ok(())
    }
}

/// A comparison. That of a function with `TRUE` or `FALSE` becomes the function itself, or its negation.
fn compared(symbol: &'static str, left: PartiqlExpr, right: PartiqlExpr) -> PartiqlExpr {
    let is_test = |term: &PartiqlExpr| matches!(term, Call(name, _) if name != "size");
    match (symbol, left, right) {
        ("=" | "<>", test, PartiqlExpr::Value(DynamoValue::Bool(wanted)))
        | ("=" | "<>", PartiqlExpr::Value(DynamoValue::Bool(wanted)), test)
            if is_test(&test) =>
        {
            if wanted == (symbol == "=") {
                test
            } else {
                Not(test.into())
            }
        }
        (_, left, right) => Compare(symbol, [left, right].into()),
    }
}

fn joined(mut terms: Vec<PartiqlExpr>, join: fn(Vec<PartiqlExpr>) -> PartiqlExpr) -> PartiqlExpr {
    match terms.len() {
        1 => terms.remove(0),
        _ => join(terms),
    }
}

/// The set that a bag, `<<…>>`, stands for.
fn set(elements: Vec<DynamoValue>) -> Result<DynamoValue> {
    let mut set = match elements.first() {
        None => return invalid("Empty bags are not supported"),
        Some(DynamoValue::N(_)) => DynamoValue::Ns(BTreeSet::new()),
        Some(DynamoValue::B(_)) => DynamoValue::Bs(BTreeSet::new()),
        Some(_) => DynamoValue::Ss(BTreeSet::new()),
    };
    for element in elements {
        let is_new = match (&mut set, element) {
            (DynamoValue::Ss(set), DynamoValue::S(s)) => set.insert(s),
            (DynamoValue::Ns(set), DynamoValue::N(n)) => set.insert(n),
            (DynamoValue::Bs(set), DynamoValue::B(b)) => set.insert(b),
            _ => {
                return invalid(
                    "Unsupported data type in Bag. DynamoDB only supports either numbers or strings in bags",
                );
            }
        };
        if !is_new {
            return invalid_parameter("Input collection contains duplicates");
        }
    }
    Ok(set)
}
