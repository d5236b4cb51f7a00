/**
 * Makes `instanceof` accept the instances from other copies of this package, which a monorepo or a
 * bundler easily creates. The name is explicit, because a minifier changes that of the class.
 */
export function shareAcrossCopies(type: { prototype: object }, name: string): void {
  const brand = Symbol.for(`@almanacdb/client.${name}`);
  Object.defineProperty(type.prototype, brand, { value: true });
  Object.defineProperty(type, Symbol.hasInstance, {
    value(this: unknown, instance: unknown): boolean {
      // A subclass inherits this method, but must not accept all instances of its parent.
      if (this !== type) return Function.prototype[Symbol.hasInstance].call(this, instance);
      return brand in Object(instance);
    },
  });
}
