//! The syntax tree of expressions.
//!
//! The position of an operator or function in its `ALL` list is its number in encoded programs, so the lists only
//! grow at the end.

use super::value::Value;

/// Maximum height of an expression's tree. It bounds the recursion of everything that walks one.
pub const NESTING_MAX: usize = 64;

/// An expression.
#[derive(Clone, Debug)]
pub enum Expr {
    /// A constant, or the value of a parameter.
    Literal(Value),
    /// A top-level field of the row, or a variable. A missing field is null.
    Field(String),
    /// The row's key.
    Key,
    /// The row's whole value ([`Value::from_stored`]).
    Document,
    /// The tag of the scanned range that contains the row.
    Tag,
    /// A position in a row of intermediate results.
    Slot(usize),
    /// A field of an object.
    Member(Box<Expr>, String),
    /// Builds a list.
    List(Vec<Expr>),
    /// Builds an object.
    Object(Vec<(String, Expr)>),
    /// Three-valued conjunction.
    And(Vec<Expr>),
    /// Three-valued disjunction.
    Or(Vec<Expr>),
    /// An operator with one operand.
    Unary(UnaryOp, Box<Expr>),
    /// An operator with two operands.
    Binary(BinaryOp, Box<Expr>, Box<Expr>),
    /// A scalar function.
    Call(Function, Vec<Expr>),
    /// A function on times, or one that joins texts.
    Builtin(Builtin, Vec<Expr>),
    /// `CASE`.
    Case(Box<Case>),
    /// An aggregate, which [`Grouping::lift`](crate::Grouping::lift) must replace before evaluation.
    Aggregate(Box<Aggregate>),
}

/// `CASE [operand] WHEN ... THEN ... [ELSE otherwise] END`.
#[derive(Clone, Debug)]
pub struct Case {
    /// The value that each `WHEN` is compared with. Without it, each `WHEN` is a condition.
    pub operand: Option<Expr>,
    /// The `WHEN` and `THEN` expressions.
    pub branches: Vec<(Expr, Expr)>,
    /// The result if no branch applies.
    pub otherwise: Expr,
}

/// A call of an aggregate function. All aggregates skip nulls.
#[derive(Clone, Debug)]
pub struct Aggregate {
    /// The function.
    pub kind: AggregateKind,
    /// The argument, or `None` for `count(*)`.
    pub argument: Option<Expr>,
    /// Whether equal values count once.
    pub distinct: bool,
}

/// Declares an enum of operators or functions, with the list of its variants and their names.
macro_rules! named {
    ($(#[$doc:meta])* $type:ident { $($(#[$variant_doc:meta])* $variant:ident = $name:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $type { $(#[doc = concat!("`", $name, "`.")] $(#[$variant_doc])* $variant,)* }

        impl $type {
            /// All variants, in the order of their numbers.
            pub const ALL: &[$type] = &[$($type::$variant,)*];

            /// The name in query text.
            pub fn name(self) -> &'static str {
                match self { $($type::$variant => $name,)* }
            }
        }
    };
}

named! {
    /// An operator with one operand.
    UnaryOp {
        Not = "NOT",
        Negate = "-",
        IsNull = "IS NULL",
        IsNotNull = "IS NOT NULL",
    }
}

named! {
    /// An operator with two operands.
    BinaryOp {
        /// Null if the types differ, like the other comparisons.
        Equal = "=",
        NotEqual = "<>",
        Less = "<",
        LessOrEqual = "<=",
        Greater = ">",
        GreaterOrEqual = ">=",
        /// Never null.
        Same = "IS NOT DISTINCT FROM",
        /// The right operand is a list.
        In = "IN",
        Add = "+",
        Subtract = "-",
        Multiply = "*",
        /// Truncates if both operands are integers. Null for a division by zero.
        Divide = "/",
        Remainder = "%",
        Power = "^",
        /// Converts numbers and booleans to text.
        Concat = "||",
        StartsWith = "STARTS WITH",
        EndsWith = "ENDS WITH",
        Contains = "CONTAINS",
        Xor = "XOR",
        /// An element of a list, counted from 0 or from -1, or a field of an object.
        Index = "[]",
        /// Cypher's equality, which is false if the types differ.
        CypherEqual = "=",
        /// Membership by Cypher's equality.
        CypherIn = "IN",
        /// Cypher's addition, which also joins text and lists.
        CypherAdd = "+",
    }
}

named! {
    /// A scalar function.
    Function {
        Coalesce = "coalesce",
        NullIf = "nullif",
        /// The arguments are the value and both bounds.
        Between = "BETWEEN",
        /// The arguments are the text, the pattern, and optionally the escape character.
        Like = "LIKE",
        Length = "length",
        Lower = "lower",
        Upper = "upper",
        Trim = "trim",
        Substr = "substr",
        Replace = "replace",
        Instr = "instr",
        Abs = "abs",
        Round = "round",
        Floor = "floor",
        Ceil = "ceil",
        TypeOf = "typeof",
        ToInteger = "toInteger",
        ToFloat = "toFloat",
        ToString = "toString",
        ToBoolean = "toBoolean",
    }
}

named! {
    /// An aggregate function.
    AggregateKind {
        Count = "count",
        /// Skips values that are not numbers, and is null if there are no numbers.
        Sum = "sum",
        Avg = "avg",
        Min = "min",
        Max = "max",
        /// A list of the values, in no particular order.
        Collect = "collect",
    }
}

named! {
    /// A function on times, or one that joins texts. Encoded programs number these apart from each [`Function`].
    Builtin {
        /// Null until [`bind_now`](crate::bind_now) replaces it.
        Now = "now",
        /// The arguments are a time and SQLite's modifiers, as for the next four functions.
        Date = "date",
        Time = "time",
        DateTime = "datetime",
        JulianDay = "julianday",
        UnixEpoch = "unixepoch",
        Strftime = "strftime",
        Timestamp = "timestamp",
        EpochMs = "epoch_ms",
        DatePart = "date_part",
        DateTrunc = "date_trunc",
        TimestampAdd = "timestampadd",
        TimestampDiff = "timestampdiff",
        DaysBetween = "days_between",
        /// The days in an amount of a unit. The parser replaces an interval that is added to a time.
        Interval = "interval",
        DateFormat = "date_format",
        ToChar = "to_char",
        ConcatWs = "concat_ws",
        /// The arguments are the collected items, the separator, and for each sort key whether it is descending.
        /// With sort keys, each collected value is a list of the item and its keys.
        GroupConcat = "group_concat",
    }
}

impl Builtin {
    /// Returns a call of this function.
    pub fn call(self, arguments: Vec<Expr>) -> Expr {
        Expr::Builtin(self, arguments)
    }

    /// Whether the expression is a call of this function.
    pub fn is(self, expr: &Expr) -> bool {
        matches!(expr, Expr::Builtin(builtin, _) if *builtin == self)
    }

    /// Whether the tree contains a call of this function.
    pub fn is_in(self, expr: &Expr) -> bool {
        expr.find(&|part| self.is(part)).is_some()
    }

    /// The smallest and the largest number of arguments.
    pub fn arity(self) -> (usize, usize) {
        use Builtin::{Date, DateTime, JulianDay, Time, UnixEpoch};
        match self {
            Builtin::Now => (0, 0),
            Date | Time | DateTime | JulianDay | UnixEpoch => (0, usize::MAX),
            Builtin::Strftime | Builtin::ConcatWs => (1, usize::MAX),
            Builtin::Timestamp | Builtin::EpochMs => (1, 1),
            Builtin::TimestampAdd | Builtin::TimestampDiff | Builtin::GroupConcat => (3, 3),
            _ => (2, 2),
        }
    }
}

impl Function {
    /// The smallest and the largest number of arguments.
    pub fn arity(self) -> (usize, usize) {
        match self {
            Function::Coalesce => (1, usize::MAX),
            Function::NullIf | Function::Instr => (2, 2),
            Function::Between | Function::Replace => (3, 3),
            Function::Like | Function::Substr => (2, 3),
            Function::Round => (1, 2),
            _ => (1, 1),
        }
    }
}

impl Aggregate {
    /// `count(*)`.
    pub const COUNT_ROWS: Aggregate =
        Aggregate { kind: AggregateKind::Count, argument: None, distinct: false };
}

impl Expr {
    /// Returns a constant.
    pub fn literal(value: impl Into<Value>) -> Expr {
        Expr::Literal(value.into())
    }

    /// Applies an operator to one operand.
    pub fn unary(op: UnaryOp, operand: Expr) -> Expr {
        Expr::Unary(op, Box::new(operand))
    }

    /// Applies an operator to two operands.
    pub fn binary(op: BinaryOp, left: Expr, right: Expr) -> Expr {
        Expr::Binary(op, Box::new(left), Box::new(right))
    }

    /// Returns the conjunction of the conditions, or `None` if there are none.
    pub fn all(mut conditions: Vec<Expr>) -> Option<Expr> {
        if conditions.len() > 1 { Some(Expr::And(conditions)) } else { conditions.pop() }
    }

    /// Returns the conditions that must all be true for this one to be true.
    pub fn conjuncts(&self) -> Vec<&Expr> {
        match self {
            Expr::And(terms) => terms.iter().flat_map(Expr::conjuncts).collect(),
            other => vec![other],
        }
    }

    /// Returns the direct operands.
    pub fn children(&self) -> Vec<&Expr> {
        match self {
            Expr::Literal(_) | Expr::Field(_) | Expr::Key | Expr::Document | Expr::Tag | Expr::Slot(_) => {
                vec![]
            }
            Expr::Member(operand, _) | Expr::Unary(_, operand) => vec![&**operand],
            Expr::Binary(_, left, right) => vec![&**left, &**right],
            Expr::List(all) | Expr::And(all) | Expr::Or(all) | Expr::Call(_, all) | Expr::Builtin(_, all) => {
                all.iter().collect()
            }
            Expr::Object(fields) => fields.iter().map(|(_, value)| value).collect(),
            Expr::Case(case) => {
                let branches = case.branches.iter().flat_map(|(when, then)| [when, then]);
                case.operand.iter().chain(branches).chain([&case.otherwise]).collect()
            }
            Expr::Aggregate(aggregate) => aggregate.argument.iter().collect(),
        }
    }

    /// Returns the direct operands, for modification.
    pub fn children_mut(&mut self) -> Vec<&mut Expr> {
        match self {
            Expr::Literal(_) | Expr::Field(_) | Expr::Key | Expr::Document | Expr::Tag | Expr::Slot(_) => {
                vec![]
            }
            Expr::Member(operand, _) | Expr::Unary(_, operand) => vec![&mut **operand],
            Expr::Binary(_, left, right) => vec![&mut **left, &mut **right],
            Expr::List(all) | Expr::And(all) | Expr::Or(all) | Expr::Call(_, all) | Expr::Builtin(_, all) => {
                all.iter_mut().collect()
            }
            Expr::Object(fields) => fields.iter_mut().map(|(_, value)| value).collect(),
            Expr::Case(case) => {
                let Case { operand, branches, otherwise } = &mut **case;
                let branches = branches.iter_mut().flat_map(|(when, then)| [when, then]);
                operand.iter_mut().chain(branches).chain([otherwise]).collect()
            }
            Expr::Aggregate(aggregate) => aggregate.argument.iter_mut().collect(),
        }
    }

    /// Returns the first expression in the tree, parents first, that satisfies `predicate`.
    pub fn find(&self, predicate: &impl Fn(&Expr) -> bool) -> Option<&Expr> {
        if predicate(self) { Some(self) } else { self.children().into_iter().find_map(|e| e.find(predicate)) }
    }

    /// Replaces each subtree for which `replace` returns an expression, parents first. Replacements are not visited.
    pub fn rewrite(&mut self, replace: &mut impl FnMut(&Expr) -> Option<Expr>) {
        match replace(self) {
            Some(replacement) => *self = replacement,
            None => self.children_mut().into_iter().for_each(|child| child.rewrite(replace)),
        }
    }

    /// Returns true if the tree contains an aggregate.
    pub fn has_aggregate(&self) -> bool {
        self.find(&|expr| matches!(expr, Expr::Aggregate(_))).is_some()
    }

    /// Returns the first reference to a row's field, key or value in the tree.
    pub fn first_column(&self) -> Option<&Expr> {
        self.find(&|expr| matches!(expr, Expr::Field(_) | Expr::Key | Expr::Document | Expr::Tag))
    }

    /// Estimates the bytes of memory that the tree occupies.
    pub fn size(&self) -> usize {
        let own = match self {
            Expr::Literal(value) => value.size(),
            Expr::Field(name) | Expr::Member(_, name) => name.len(),
            Expr::Object(fields) => fields.iter().map(|(name, _)| size_of::<String>() + name.len()).sum(),
            _ => 0,
        };
        size_of::<Expr>() + own + self.children().into_iter().map(Expr::size).sum::<usize>()
    }

    /// The number of levels in the tree.
    pub fn height(&self) -> usize {
        1 + self.children().into_iter().map(Expr::height).max().unwrap_or(0)
    }
}
