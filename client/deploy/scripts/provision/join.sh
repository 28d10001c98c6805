# Joins a cluster with the token on the input.
: "${peers?}" "${advertise?}"

change overlayd join --quiet --token - ${advertise:+"--advertise=$advertise"} -- "$peers"
