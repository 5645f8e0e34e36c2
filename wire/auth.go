package wire

// Headers and bodies of the ACL 2.0 requests, 3001 to 3010; see headers_broker.go.

// UserRequestHeader is the header of AUTH_CREATE_USER, AUTH_UPDATE_USER, AUTH_DELETE_USER and
// AUTH_GET_USER. The first two have a UserInfo as their body, and the last responds with one, or
// without a body if there is no such user.
type UserRequestHeader struct {
	Username string `wire:"username"`
}

// ListUsersRequestHeader is the header of AUTH_LIST_USER. Filter is a substring of the names. The
// response has a JSON array of UserInfo, or no body.
type ListUsersRequestHeader struct {
	Filter string `wire:"filter,omitempty"`
}

// ACLRequestHeader is the header of AUTH_CREATE_ACL, AUTH_UPDATE_ACL and AUTH_GET_ACL. The first
// two have an ACLInfo as their body, and the last responds with one, or without a body.
type ACLRequestHeader struct {
	Subject string `wire:"subject"` // "User:name"
}

// DeleteACLRequestHeader is the header of AUTH_DELETE_ACL. Without Resource, all of the subject's
// policies are deleted.
type DeleteACLRequestHeader struct {
	Subject    string `wire:"subject"`
	PolicyType string `wire:"policyType,omitempty"` // PolicyCustom if empty
	Resource   string `wire:"resource,omitempty"`
}

// ListACLsRequestHeader is the header of AUTH_LIST_ACL. The filters are substrings. The response
// has a JSON array of ACLInfo, or no body.
type ListACLsRequestHeader struct {
	SubjectFilter  string `wire:"subjectFilter,omitempty"`
	ResourceFilter string `wire:"resourceFilter,omitempty"`
}

// Values in UserInfo and ACLInfo. Brokers accept them in any case.
const (
	UserSuper     = "Super"
	UserNormal    = "Normal"
	UserEnabled   = "enable"
	UserDisabled  = "disable"
	SubjectUser   = "User:" // followed by the name
	PolicyCustom  = "Custom"
	PolicyDefault = "Default"
	DecisionAllow = "Allow"
	DecisionDeny  = "Deny"
)

// UserInfo is a user (body.UserInfo). In an update, an empty field keeps its value.
type UserInfo struct {
	Password   string `json:"password,omitempty"`
	UserStatus string `json:"userStatus,omitempty"`
	UserType   string `json:"userType,omitempty"`
	Username   string `json:"username,omitempty"`
}

// ACLInfo holds the policies of one subject (body.AclInfo).
type ACLInfo struct {
	Policies []PolicyInfo `json:"policies"`
	Subject  string       `json:"subject"`
}

// PolicyInfo is the list of a subject's entries of one type (AclInfo.PolicyInfo).
type PolicyInfo struct {
	Entries    []PolicyEntryInfo `json:"entries"`
	PolicyType string            `json:"policyType,omitempty"` // PolicyCustom if empty
}

// PolicyEntryInfo allows or denies actions on a resource (AclInfo.PolicyEntryInfo).
type PolicyEntryInfo struct {
	Actions   []string `json:"actions"` // All, Pub, Sub, Create, Update, Delete, Get or List
	Decision  string   `json:"decision"`
	Resource  string   `json:"resource"`            // "*", "Topic:name", "Group:prefix*", "Cluster:name"
	SourceIPs []string `json:"sourceIps,omitempty"` // addresses or CIDR ranges; any if empty
}
