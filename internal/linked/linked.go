// Package linked is a doubly linked list whose elements are fields of the values in it. Unlike
// container/list, it allocates nothing.
package linked

// Element links its Value into at most one List. Its owner sets Value before inserting it.
type Element[T any] struct {
	Value      T
	next, prev *Element[T]
	list       *List[T]
}

// Next returns the element after e, or nil.
func (e *Element[T]) Next() *Element[T] { return e.next }

// Prev returns the element before e, or nil.
func (e *Element[T]) Prev() *Element[T] { return e.prev }

// InList reports whether e is in a list.
func (e *Element[T]) InList() bool { return e.list != nil }

// Remove takes e out of its list, and reports whether it was in one.
func (e *Element[T]) Remove() bool {
	l := e.list
	if l == nil {
		return false
	}
	l.link(e.prev, e.next)
	l.len--
	e.next = nil
	e.prev = nil
	e.list = nil
	return true
}

// List is empty in its zero value. It must not be copied while it has elements.
type List[T any] struct {
	front, back *Element[T]
	len         int
}

// Len returns the number of elements.
func (l *List[T]) Len() int { return l.len }

// Front returns the first element, or nil.
func (l *List[T]) Front() *Element[T] { return l.front }

// Back returns the last element, or nil.
func (l *List[T]) Back() *Element[T] { return l.back }

// PushFront inserts e, which must not be in a list, at the start.
func (l *List[T]) PushFront(e *Element[T]) { l.insert(nil, e, l.front) }

// PushBack inserts e, which must not be in a list, at the end.
func (l *List[T]) PushBack(e *Element[T]) { l.insert(l.back, e, nil) }

func (l *List[T]) insert(prev, e, next *Element[T]) {
	if e.list != nil {
		panic("BUG: linked: the element is already in a list")
	}
	e.list = l
	l.len++
	l.link(prev, e)
	l.link(e, next)
}

// link makes b follow a. nil stands for the respective end of the list.
func (l *List[T]) link(a, b *Element[T]) {
	if a != nil {
		a.next = b
	} else {
		l.front = b
	}
	if b != nil {
		b.prev = a
	} else {
		l.back = a
	}
}

// Values returns the values in a new slice, for a walk during which elements may be removed.
func (l *List[T]) Values() []T {
	values := make([]T, 0, l.len)
	for e := l.front; e != nil; e = e.next {
		values = append(values, e.Value)
	}
	return values
}
