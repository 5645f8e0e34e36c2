package clients

import "peregrine/broker/tables/names"

// NoteNamespace warns of the first namespace that a client of either protocol names, and of the
// first namespace that differs from it. Such a client expects a separation, which Apache RocketMQ
// does not give either. key and value are the attribute of the warning that leads to the client,
// such as its topic or its id.
//
// hot: 0 allocs, except for those two warnings.
func (r *Registry) NoteNamespace(namespace []byte, key, value string) {
	const hint = "use separate topics and groups, and access control"
	switch first := r.firstNamespace.Load(); {
	case first == nil:
		if r.firstNamespace.CompareAndSwap(nil, new(string(namespace))) {
			r.logger.Warn("a client names a namespace, which separates nothing", "namespace", names.Quote(string(namespace)),
				key, names.Quote(value), "hint", hint)
		}
	case *first != string(namespace) && !r.hasOtherNamespace.Load() && !r.hasOtherNamespace.Swap(true):
		r.logger.Warn("clients of different namespaces share all topics and groups", "namespace", names.Quote(string(namespace)),
			"other", names.Quote(*first), key, names.Quote(value), "hint", hint)
	}
}
