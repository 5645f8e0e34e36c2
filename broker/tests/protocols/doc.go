// Package protocols contains only tests. They start whole brokers, and test what the packages under
// broker/front do: Remoting, gRPC and the gateway. The name of each file begins with the name of
// the package that it tests. Package services explains why these tests are not in those packages.
package protocols
