//! The attribute [`macro@compile_once`], which shortens the build. Other crates import it from `nodenomad_net`.

#![forbid(unsafe_code)]

use proc_macro::TokenStream;
use quote::quote;
use syn::visit_mut::{self, VisitMut};
use syn::{FnArg, ItemFn, Lifetime, Pat, ReturnType, parse_macro_input, parse_quote};

/// Turns an `async fn` into a function that returns a boxed future, so that only its own crate compiles the body.
///
/// rustc compiles the body of an `async fn`, and everything that it awaits, in every crate that awaits it. `Box::pin`
/// at the call does not prevent that. Use this attribute on a large function that several crates reach. Each call then
/// allocates. The attribute changes the signature, so in a released API it belongs on a private function. The future
/// is `Send`, except with `#[compile_once(local)]`.
///
/// ```
/// #[nodenomad_macros::compile_once]
/// async fn advance(text: &mut std::str::Chars<'_>, step: &usize) -> Option<char> {
///     text.nth(*step)
/// }
///
/// let mut context = std::task::Context::from_waker(std::task::Waker::noop());
/// assert_eq!(advance(&mut "ab".chars(), &1).as_mut().poll(&mut context), Some('b').into());
/// ```
///
/// A generic function is refused, because its callers would still compile it:
///
/// ```compile_fail
/// #[nodenomad_macros::compile_once]
/// async fn consume(value: impl Send + 'static) {}
/// ```
#[proc_macro_attribute]
pub fn compile_once(option: TokenStream, item: TokenStream) -> TokenStream {
    let send = match option.to_string().as_str() {
        "" => quote!(+ Send),
        "local" => quote!(),
        _ => return quote!(compile_error!("the only option of `compile_once` is `local`");).into(),
    };
    let ItemFn { attrs, vis, mut sig, block, .. } = parse_macro_input!(item);
    let mut inputs = Inputs::default();
    sig.inputs.iter_mut().for_each(|input| inputs.visit_fn_arg_mut(input));
    if sig.asyncness.take().is_none() || inputs.is_generic || sig.generics.type_params().next().is_some() {
        return quote!(compile_error!("`compile_once` needs an `async fn` that is not generic");).into();
    }
    // Like an `async fn`, the future owns each whole argument, even an unused guard, and drops the last one first.
    let mut arguments = Vec::new();
    for input in sig.inputs.iter().rev() {
        arguments.push(match input {
            FnArg::Receiver(receiver) => syn::Ident::from(receiver.self_token),
            FnArg::Typed(typed) => match &*typed.pat {
                Pat::Ident(name) => name.ident.clone(),
                _ => return quote!(compile_error!("`compile_once` needs named arguments");).into(),
            },
        });
    }
    sig.generics.params.extend(inputs.elided.iter().map(|name| -> syn::GenericParam { parse_quote!(#name) }));
    sig.generics.lifetimes_mut().for_each(|lifetime| lifetime.bounds.push(parse_quote!('future)));
    sig.generics.params.push(parse_quote!('future));
    let output = match &sig.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => quote!(#output),
    };
    sig.output = parse_quote!(-> ::std::pin::Pin<Box<dyn Future<Output = #output> #send + 'future>>);
    let statements = block.stmts;
    let future = quote!(async move { #(let _ = &#arguments;)* #(#statements)* });
    // Allocating first lets the compiler build a large future in place, instead of copying it from the stack.
    let body = quote!({
        fn returning<T, F: Future<Output = T>>(future: F) -> F {
            future
        }
        let future = Box::into_pin(Box::write(Box::new_uninit(), returning::<#output, _>(#future)));
        future as _
    });
    quote!(#(#attrs)* #[inline(never)] #vis #sig #body).into()
}

/// Names the elided lifetimes of the arguments, because the future needs a bound on each.
#[derive(Default)]
struct Inputs {
    elided: Vec<Lifetime>,
    is_generic: bool,
}

impl VisitMut for Inputs {
    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = Lifetime::new(&format!("'elided{}", self.elided.len()), lifetime.span());
            self.elided.push(lifetime.clone());
        }
    }

    fn visit_receiver_mut(&mut self, receiver: &mut syn::Receiver) {
        if let syn::ReceiverKind::Reference(_, lifetime, _) = &mut receiver.kind {
            lifetime.get_or_insert_with(|| parse_quote!('_));
        }
        visit_mut::visit_receiver_mut(self, receiver);
    }

    fn visit_type_reference_mut(&mut self, reference: &mut syn::TypeReference) {
        reference.lifetime.get_or_insert_with(|| parse_quote!('_));
        visit_mut::visit_type_reference_mut(self, reference);
    }

    fn visit_type_impl_trait_mut(&mut self, _: &mut syn::TypeImplTrait) {
        self.is_generic = true;
    }

    // The lifetimes in `Fn(&T)` and `fn(&T)` belong to each call of that function.
    fn visit_parenthesized_generic_arguments_mut(&mut self, _: &mut syn::ParenthesizedGenericArguments) {}

    fn visit_type_fn_ptr_mut(&mut self, _: &mut syn::TypeFnPtr) {}
}
